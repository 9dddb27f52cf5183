"""Collects what the engine sends, by recipient, and signs it: few messages, none too large."""

from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Literal

from google.protobuf.message import Message

from collective.gossip.messages import MAX_REPEATED
from collective.wire.gossip_pb2 import HEARTBEAT, GossipMessage

Single = Literal["", "probe", "digest"]  # fields of which a message has one
PARTS_BYTES = 256 * 1024  # half of what a message may have: what is not counted here is small


@dataclass
class _Open:
    message: GossipMessage
    size_bytes: int = 0
    parts: int = 0
    singles: set[Single] = field(default_factory=set)


class MessageBatch:
    """Messages being made, by recipient, in the order they were begun."""

    def __init__(self) -> None:
        self._open: dict[str, list[_Open]] = {}

    def to(
        self,
        peer: str,
        part: Message | None = None,
        *,
        single: Single = "",
        answer: bool = False,
    ) -> GossipMessage:
        """A message to the peer with space for `part` and the field `single` unset; the caller fills it in."""
        size = part.ByteSize() if part is not None else 0
        messages = self._open.setdefault(peer, [])
        for made in messages:
            fits = made.size_bytes + size <= PARTS_BYTES and made.parts < MAX_REPEATED
            if fits and made.message.answer == answer and not (single and single in made.singles):
                break
        else:
            made = _Open(GossipMessage(type=HEARTBEAT, recipient=peer, answer=answer))
            messages.append(made)
        made.size_bytes += size
        made.parts += 1
        made.singles.add(single)
        return made.message

    def size_bytes(self, peer: str) -> int:
        """Of the parts that wait for the peer."""
        return sum(made.size_bytes for made in self._open.get(peer, ()))

    def take(self, finish: Callable[[str, GossipMessage], bytes], held: Container[str]) -> list[tuple[str, bytes]]:
        """Remove and return the messages, signed by `finish`. Those to `held` peers stay open."""
        taken = {peer: self._open.pop(peer) for peer in list(self._open) if peer not in held}
        return [(peer, finish(peer, made.message)) for peer, messages in taken.items() for made in messages]
