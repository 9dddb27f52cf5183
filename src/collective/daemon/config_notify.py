"""The part of the configuration that says who is notified: the owner of problems, and media servers of changes."""

from contextlib import suppress
from typing import Annotated, Any, Literal
from urllib.parse import urlsplit

from pydantic import Field, model_validator

from collective.core.errors import CollectiveError, Refused
from collective.daemon.config_values import FilePath, Place, Seconds, SecretFile, Section, Word, parsed_by
from collective.net.endpoints import join_host_port, parse_host_port

STARTTLS_PORT, TLS_PORT = 587, 465  # RFC 8314


def _mail_address(text: str) -> str:
    name, at, domain = text.strip().rpartition("@")
    if not (name and at and domain) or not text.isprintable() or any(letter in text for letter in " ,;<>\"'"):
        raise Refused(f"{text!r} is not a mail address", "write it as alice@example.org")
    return text.strip()


def _web_address(text: str) -> str:
    url = text.strip()
    try:
        parts = urlsplit(url)
        is_one = parts.scheme in ("https", "http") and parts.hostname and (parts.port or True)
    except ValueError:
        is_one = False
    if not is_one or not url.isprintable() or " " in url:
        encode = "; percent-encode / ? # % and spaces in a password" if "@" in url else ""
        raise Refused(  # without the text, which may hold a password or a topic
            "this is not the address of a web server", f"write it with https://, such as https://ntfy.sh/TOPIC{encode}"
        )
    return url


MailAddress = Annotated[str, "mail address", parsed_by(_mail_address)]
WebAddress = Annotated[str, "URL", parsed_by(_web_address)]


class EmailConfig(Section):
    """Alerts as e-mail, always over TLS."""

    to: Annotated[tuple[MailAddress, ...], Field(min_length=1)]
    """Who gets them."""
    server: Place
    """The mail server, such as `smtp.example.org`; without a port 587, or 465 for `tls`."""
    sender: MailAddress = ""
    """From whom; without it, the first of `to`."""
    security: Annotated[Literal["starttls", "tls"], Word] = "starttls"
    """`tls`: encrypted from the first byte, as port 465 always is."""
    user: str = ""
    """The name to log in with; without it, there is no login."""
    password_file: SecretFile = ""
    """A file that holds the password alone."""

    @model_validator(mode="before")
    @classmethod
    def _add_port(cls, value: Any) -> Any:
        """The usual one for mail, where none is given."""
        if not isinstance(value, dict) or not isinstance(server := value.get("server"), str):
            return value
        port = TLS_PORT if str(value.get("security")).strip().lower() == "tls" else STARTTLS_PORT
        with suppress(CollectiveError):  # the field says what is wrong
            return {**value, "server": join_host_port(*parse_host_port(server, port))}
        return value


class WebhookConfig(Section):
    """Alerts to a service that passes them on to phones, or to a program of your own."""

    type: Annotated[Literal["ntfy", "gotify", "apprise", "json"], Word]
    """What listens there. `json`: anything; it gets the problems as an object."""
    url: WebAddress
    """ntfy: `https://ntfy.sh/TOPIC`; gotify: `https://gotify.example.org`; apprise:
    `http://apprise:8000/notify/KEY`."""
    token_file: SecretFile = ""
    """A file that holds the access token alone."""


class AlertsSection(Section):
    """Where problems are reported that last for ten minutes."""

    email: EmailConfig | None = None
    """Alerts as e-mail. null: none."""
    webhooks: tuple[WebhookConfig, ...] = ()
    """Alerts to these."""
    after: Seconds = 600.0
    """How long a problem lasts before it is reported."""
    not_always_on: tuple[Annotated[str, "name or address"], ...] = ()
    """Members and nodes that are switched off at times, such as `carol@media.collective` or `node-02`: that they are
    away is no problem."""


class MediaServerConfig(Section):
    """Media servers that mounts tell which folders changed."""

    type: Annotated[Literal["jellyfin", "plex", "webhook"], Word]
    """What listens there. `webhook`: anything; it gets `{"folders": […]}`."""
    url: WebAddress
    """Where, such as `http://127.0.0.1:8096` (Jellyfin) or port 32400 (Plex)."""
    token_file: SecretFile = ""
    """A file that holds alone the API key (Jellyfin), or the X-Plex-Token (Plex)."""
    mount: FilePath = ""
    """The mount that the server reads; without it, all of this home."""
    seen_as: str = ""
    """As which folder the server sees it, such as `/data` in a container; without it, the same."""
