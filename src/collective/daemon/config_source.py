"""Settings from a JSON file and the environment, checked by a model; errors name the line or the variable."""

import difflib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from collective.core.errors import CollectiveError, Misconfigured
from collective.core.json_text import JsonPath, JsonText, parse_json_text

MAX_FILE_BYTES = 4 << 20  # a whole film given by mistake is not read to its end
NULL_MEANS_NEVER = frozenset({"rereplicate_after"})  # keys that take null and have another default

# What pydantic found -> (what is wrong, what to do); `{input}` and the error's own values are filled in.
# What may be a group or a list is not repeated: it may hold a password.
_WORDS: Mapping[str, tuple[str, str]] = {
    "missing": ("this key is missing", "add it"),
    "literal_error": ("{input!r} is not possible here", "write {expected}"),
    "string_type": ("this is not a text", "write it in double quotes"),
    "model_type": ("this is not a group of keys", "write {{ }} around the keys"),
    "tuple_type": ("this is not a list", "write [ ] around it"),
    "dict_type": ("this is not a group of keys", "write {{ }} around the keys"),
    "int_type": ("{input!r} is not a whole number", "write one, such as 2"),
    "int_parsing": ("{input!r} is not a whole number", "write one, such as 2"),
    "int_from_float": ("{input!r} is not a whole number", "write one, such as 2"),
    "bool_type": ("{input!r} is neither true nor false", "write one of them"),
    "bool_parsing": ("{input!r} is neither true nor false", "write one of them"),
    "greater_than": ("{input!r} is too small", "write more than {gt}"),
    "greater_than_equal": ("{input!r} is too small", "write {ge} or more"),
    "less_than_equal": ("{input!r} is too large", "write {le} or less"),
}


@dataclass(frozen=True)
class Variable:
    """An environment variable and the key that it sets; where `adds`, its items go to the end of the file's list."""

    name: str
    path: JsonPath
    parse: Callable[[str], object] = str.strip
    adds: bool = False


def read_settings[Model: BaseModel](
    model: type[Model],
    path: Path | None,
    variables: Iterable[Variable],
    environment: Mapping[str, str],
    foreign: Mapping[str, str],
) -> Model:
    """The file's settings (none, where there is no file), with the variables that are set over them.

    `foreign`: keys at the top that another program's file has, and what to do with that file.
    Raises: Misconfigured, with the line or the variable that is wrong and what to do.
    """
    text = _read(path) if path is not None else JsonText({}, {(): 1})
    document = _without_null(text.value)
    origins: dict[JsonPath, str] = {}
    for variable in variables:
        if value := environment.get(variable.name, "").strip():
            try:
                parsed = variable.parse(value)
            except CollectiveError as error:
                raise Misconfigured(f"{variable.name}: {error.message}", error.hint) from error
            origins.update(dict.fromkeys(_set(document, variable, parsed), variable.name))
    try:
        return model.model_validate(document)
    except ValidationError as error:
        first = error.errors()[0]
        message, hint = _explain(first, model)
        place = first["loc"]
        hint = foreign.get(str(place[0]), hint) if len(place) == 1 else hint
        for length in range(len(place), 0, -1):
            if origin := origins.get(place[:length]):
                raise Misconfigured(f"{origin}: {message}", hint) from error
        key = ".".join(map(str, place))
        raise Misconfigured(f"{path}: line {text.line_of(place)}: {key}: {message}", hint) from error


def merged_over(path: Path, sections: Mapping[str, Any]) -> dict[str, Any]:
    """What a file says, unchecked, with the keys of these sections in place of its own. Raises: Misconfigured."""
    document: dict[str, Any] = _without_null(_read(path).value)
    for name, keys in sections.items():
        document[name] = document[name] | keys if isinstance(document.get(name), dict) else keys
    return document


def _read(path: Path) -> JsonText:
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        return JsonText({}, {(): 1})
    except OSError as error:
        raise Misconfigured(f"cannot read {path}: {error.strerror}") from error
    if len(raw) > MAX_FILE_BYTES:
        raise Misconfigured(f"{path} is too large for a configuration", "name the JSON file with the settings")
    try:
        text = parse_json_text(raw)
    except Misconfigured as error:
        raise Misconfigured(f"{path} is not JSON: {error.message}", error.hint) from error
    if not isinstance(text.value, dict):
        raise Misconfigured(f"{path} must hold a JSON object", "write { } around the settings")
    return text


def _without_null(value: Any) -> Any:
    """A key with null is one that is not set, except those of `NULL_MEANS_NEVER`."""
    if isinstance(value, dict):
        return {
            key: _without_null(inner) for key, inner in value.items() if inner is not None or key in NULL_MEANS_NEVER
        }
    return [_without_null(inner) for inner in value] if isinstance(value, list) else value


def _set(document: dict[str, Any], variable: Variable, value: object) -> list[JsonPath]:
    """Put a variable's value into the document. Returns its JSON path; none if the document has another type there."""
    section: Any = document
    for key in variable.path[:-1]:
        section = section.setdefault(key, {})
        if not isinstance(section, dict):
            return []
    key = variable.path[-1]
    if not variable.adds:
        section[key] = value
        return [variable.path]
    before = section.setdefault(key, [])
    if not isinstance(before, list):
        return []
    before.append(value)
    return [(*variable.path, len(before) - 1)]


def _explain(error: ErrorDetails, model: type[BaseModel]) -> tuple[str, str]:
    """What is wrong with one value, and the remedy."""
    context = error.get("ctx", {})
    cause = getattr(context.get("error"), "__cause__", None)
    if isinstance(cause, CollectiveError):
        return cause.message, cause.hint
    if error["type"] == "extra_forbidden":
        key = str(error["loc"][-1])
        known = difflib.get_close_matches(key.lower(), sorted(_all_keys(model)), n=1)
        return f"unknown key {key!r}", f"did you mean {known[0]!r}?" if known else "remove it"
    if error["type"] in _WORDS:
        message, hint = _WORDS[error["type"]]
        if "expected" in context:
            context = {"expected": str(context["expected"]).removesuffix(" or ''")}  # which is how a default is written
        return message.format(input=error["input"], **context), hint.format(**context)
    return error["msg"].removeprefix("Value error, "), ""


def _all_keys(model: type[BaseModel]) -> set[str]:
    keys: set[str] = set()
    for name, field in model.model_fields.items():
        keys.add(name)
        for part in (field.annotation, *getattr(field.annotation, "__args__", ())):
            if isinstance(part, type) and issubclass(part, BaseModel):
                keys |= _all_keys(part)
    return keys
