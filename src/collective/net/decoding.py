"""Decodes what a peer sent: errors of protobuf become this project's here."""

from google.protobuf.message import DecodeError, Message

from collective.core.errors import Corrupt


def decoded[Kind: Message](kind: type[Kind], raw: bytes, what: str = "the answer") -> Kind:
    """Raises: Corrupt, which names it as `what`."""
    try:
        return kind.FromString(raw)
    except DecodeError as error:
        raise Corrupt(f"{what} cannot be decoded") from error
