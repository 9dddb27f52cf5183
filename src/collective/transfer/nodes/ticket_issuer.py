"""Signs the tickets that open this home's nodes."""

import os
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.identity import sign_ticket
from collective.identity.tickets import TICKET_SECONDS
from collective.wire import ticket_pb2

UPLOAD_BYTES_PER_SECOND = 256 * 1024  # an upload's ticket holds longer by the time it takes at 2 Mbit/s
READERS_KEPT = 65_536  # live read tickets that are remembered
LONG_UPLOAD_SECONDS = 6 * 86_400.0  # abandoned chunks are kept for seven days anyway


@dataclass
class TicketIssuer:
    """Signs tickets for this member's nodes. Raising `policy_epoch` voids earlier tickets."""

    member_domain: str
    signing_key: Ed25519PrivateKey
    clock: Clock
    policy_epoch: int = 1
    long_uploads: list[int] = field(default_factory=list)
    """When uploads end that last for days, in milliseconds since 1970: what they bring is not abandoned."""
    _readers: BoundedMap[tuple[bytes, str], int] = field(default_factory=lambda: BoundedMap(READERS_KEPT))
    """(layout, member) -> when its ticket ends."""

    def read(self, bearer: str, *layouts: bytes) -> tuple[bytes, int]:
        """A ticket for the chunks of layouts, by their hashes, and when it ends (milliseconds since 1970)."""
        expires = self._expires()
        scope = ticket_pb2.ReadScope(layout_hash=layouts[0], more_layouts=layouts[1:])
        signed = self._sign(ticket_pb2.Ticket(bearer=bearer, read=scope, expires_milliseconds=expires))
        for layout in layouts:
            self._readers[layout, bearer] = expires
        while self._readers and self._is_over(next(iter(self._readers.values()))):
            self._readers.popitem(last=False)
        return signed, expires

    def may_read_now(self, bearer: str, layout: bytes) -> bool:
        """Whether a member has a ticket for a layout that has not ended."""
        return not self._is_over(self._readers.get((layout, bearer), 0))

    def _is_over(self, expires: int) -> bool:
        return expires <= self.clock.wall() * 1000

    def upload(self, bearer: str, store_id: bytes, byte_limit: int, *, everything: bool = False) -> tuple[bytes, bytes]:
        """A ticket to write up to `byte_limit` encrypted bytes for one DataStore, and its upload id. `everything`: also
        what is there and was not sent by the bearer."""
        upload_id = os.urandom(16)
        expires = self._expires(byte_limit / UPLOAD_BYTES_PER_SECOND)
        if byte_limit / UPLOAD_BYTES_PER_SECOND > LONG_UPLOAD_SECONDS:
            self.long_uploads.append(expires)
        scope = ticket_pb2.UploadScope(
            store_id=store_id, upload_id=upload_id, byte_limit=byte_limit, everything=everything
        )
        return self._sign(ticket_pb2.Ticket(bearer=bearer, upload=scope, expires_milliseconds=expires)), upload_id

    def _sign(self, ticket: ticket_pb2.Ticket) -> bytes:
        ticket.issuer, ticket.policy_epoch = self.member_domain, self.policy_epoch
        return sign_ticket(self.signing_key, ticket)

    def _expires(self, more_seconds: float = 0.0) -> int:
        return int((self.clock.wall() + TICKET_SECONDS + more_seconds) * 1000)
