"""Decodes what a peer sent: errors of protobuf become this project's here."""

from __future__ import annotations

from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from collective.core.errors import Corrupt

_Message = TypeVar("_Message", bound=Message)


def decoded(kind: type[_Message], raw: bytes, what: str = "the answer") -> _Message:
    """Raises: Corrupt, which names it as `what`."""
    try:
        return kind.FromString(raw)
    except DecodeError as error:
        raise Corrupt(f"{what} cannot be decoded") from error
