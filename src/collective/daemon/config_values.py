"""The kinds of values in the configuration: how each is written in JSON, and read."""

from collections.abc import Callable
from typing import Annotated

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from collective.core.address import member_domain, parse_address, validate_domain, validate_name
from collective.core.errors import CollectiveError, Misconfigured, Refused
from collective.core.sizes import parse_duration, parse_size
from collective.daemon.home_folder import expand_home
from collective.net.endpoints import DEFAULT_PORT, join_host_port, parse_host_port
from collective.web import DEFAULT_HTTP_PORT


class Section(BaseModel):
    """A part of a configuration file. Unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True)


def parsed_by(parse: Callable[[str], object], *, is_number: bool = False) -> BeforeValidator:
    """Parse a text; "" stands for the default where it is no number. Our errors become those that pydantic collects."""

    def validate(value: object) -> object:
        if isinstance(value, bool):  # else it would count as 0 or 1
            raise ValueError(f"{str(value).lower()} is not possible here")
        if not isinstance(value, str) or not (value or is_number):
            return value
        try:
            return parse(value)
        except CollectiveError as error:
            raise ValueError(error.message) from error

    return BeforeValidator(validate)


def datastore_path(text: str) -> str:
    """A DataStore's path, without doubled slashes. Raises: Refused."""
    names = [name for name in text.split("/") if name]
    if not text.startswith("/") or not names:
        raise Refused(f"{text!r} cannot be a DataStore's path", "write it as /media/movies")
    for name in names:
        validate_name(name.encode())
    return "/" + "/".join(names)


def member(text: str) -> str:
    """A member's domain; a name without a dot stays as it is: the federation's domain completes it."""
    owner = text.strip().lower()
    return member_domain(owner) if "@" in owner else validate_domain(owner) if "." in owner else owner


def _place_with(default_port: int) -> BeforeValidator:
    return parsed_by(lambda text: join_host_port(*parse_host_port(text, default_port)))


def http_place(text: str) -> str:
    """HOST:PORT of the web server, the port left out for 9090; `none` and "" stay. Raises: Misconfigured."""
    word = text.strip().lower()
    return word if word in ("", "none") else join_host_port(*parse_host_port(text, DEFAULT_HTTP_PORT))


def _secret_file(text: str) -> str:
    """As `expand_home`. Its error does not repeat the text, which may be the secret itself. Raises: Misconfigured."""
    try:
        return expand_home(text)
    except Misconfigured:
        raise Misconfigured("it takes the path of a file that holds the secret, without quotation marks") from None


# The text in each is what the manual calls the type.
SizeBytes = Annotated[int, "size", parsed_by(parse_size, is_number=True), Field(ge=0)]
Seconds = Annotated[float, "duration", parsed_by(parse_duration, is_number=True), Field(gt=0)]
Count = Annotated[int, "whole number", parsed_by(str.strip, is_number=True)]
Word = parsed_by(lambda text: text.strip().lower())
Domain = Annotated[str, "domain", parsed_by(lambda text: validate_domain(text.strip()))]
ComponentAddress = Annotated[str, "address", parsed_by(lambda text: str(parse_address(text.strip())))]
FilePath = Annotated[str, "path", parsed_by(expand_home)]
SecretFile = Annotated[str, "path", parsed_by(_secret_file)]
Place = Annotated[str, "HOST:PORT", _place_with(DEFAULT_PORT)]
CoordinatorDataAddress = Annotated[str, "HOST:PORT", _place_with(DEFAULT_PORT + 1)]
NodeDataAddress = Annotated[str, "HOST:PORT", _place_with(DEFAULT_PORT + 2)]
HostName = Annotated[str, "host name", parsed_by(lambda text: parse_host_port(text, 0)[0].lower())]
HttpPlace = Annotated[str, "HOST:PORT", parsed_by(http_place)]
