"""What the services that admit, enrol and remove know of the home that they work for."""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from google.protobuf.message import Message

from collective.catalog import Catalog
from collective.core.address import member_identity, named_member
from collective.core.errors import Refused
from collective.core.observe import Observer
from collective.core.tasks import finish
from collective.identity import fingerprint
from collective.wire import admission_pb2, feed_pb2


@dataclass(frozen=True)
class AdmittingHome:
    """`identity_directory` has the member CA's key, if it is kept here, and the root key if this home admits members.
    `endpoints`: where it is reached. `after_change` updates the trust store and notifies all waiters."""

    identity_directory: Path
    federation_domain: str
    root: x509.Certificate
    endpoints: Callable[[], Iterable[feed_pb2.Endpoint]]
    observer: Observer
    after_change: Callable[[], None]

    def domain_of(self, member: str) -> str:
        """The domain of a member that a user named by its name, domain or identity. Raises: Refused."""
        return named_member(member, self.federation_domain)

    async def change[Result](self, catalog: Catalog, change: Callable[[], Result]) -> Result:
        """Make a change on the writer thread, and put it in force, also when the command is interrupted meanwhile."""
        try:
            return await finish(asyncio.ensure_future(catalog.write(change)))
        finally:
            self.after_change()

    async def publish(self, catalog: Catalog, change: Message) -> None:
        """Append a change to this home's member feed. Raises: Misconfigured in recovery mode."""
        await self.change(catalog, lambda: catalog.writer.publish(change))

    def new_terms(self, catalog: Catalog, lifetime_seconds: int, max_uses: int = 1) -> admission_pb2.InviteTerms:
        """The terms that every code of this home has; the caller adds what the code is for."""
        return admission_pb2.InviteTerms(
            root_hash=fingerprint(self.root),
            federation_domain=self.federation_domain,
            inviter=catalog.own_domain,
            expires_milliseconds=int((catalog.clock.wall() + lifetime_seconds) * 1000),
            max_uses=max_uses,
        )

    def code_reply(self, code: str, terms: admission_pb2.InviteTerms) -> admission_pb2.CreateInviteReply:
        """A new code as its command shows it, with the addresses at which it can be redeemed."""
        places = dict.fromkeys(endpoint.lane or endpoint.grpc for endpoint in self.endpoints())
        return admission_pb2.CreateInviteReply(
            code=code, places=places, expires_milliseconds=terms.expires_milliseconds
        )


def holds_root(catalog: Catalog) -> bool:
    """Whether this home admits members itself."""
    return catalog.writer.writes("root", "")


def check_holds_root(catalog: Catalog) -> None:
    """Raises: Refused where another home admits and removes members."""
    if not holds_root(catalog):
        state = catalog.reader.root_state()
        hint = f"{member_identity(state.signer)}'s home does it"
        if state.signer == catalog.own_domain and state.signer in state.deputies:
            hint = "get it back: collective federation take-over"
        elif state.signer in catalog.reader.removed_members():
            hint = "the home that held it was removed; at the founder's or a deputy's: collective federation take-over"
        elif catalog.own_domain in state.deputies:
            hint += "; if that home has left or is gone: collective federation take-over"
        raise Refused("this home does not hold the federation's root key", hint)
