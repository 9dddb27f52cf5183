"""Keeps the certificates of a home valid without end, however long it was off.

the root feed's home   signs the root and all member CAs again in time, and says so in the root feed
every home             takes over what the root feed says, and renews the certificates of its components
past the end           no member accepts this home: it asks them as a caller without a certificate. The root and its own
                       CA are public, and proven by the root's key. The answer's time shows when only a clock is wrong.
                       Members that ask it for the time bring both along: it may be unable to dial them.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from collective.catalog import Catalog
from collective.catalog.queries.root_feed import RootFeed
from collective.core.clock import SKEW_HINT, SKEW_SECONDS
from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable
from collective.core.sizes import format_skew, format_span
from collective.daemon.certificates import CHECK_SECONDS, until_next_check
from collective.daemon.coordinator.background import guarded
from collective.health.finding import Finding
from collective.identity import Credentials, RootAuthority, TrustStore, load_certificate, renew_all
from collective.identity.renewal import renew_authorities, take_authorities
from collective.net.data.guests import ask_first_as_guest
from collective.net.decoding import decoded
from collective.net.endpoints import parse_host_port
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.peers.directory import PeerDirectory
from collective.transfer.peers.nat_traversal import is_indirect
from collective.wire import admission_pb2, feed_pb2

ASK_ROUNDS = 5  # members that are away are asked at once and every so many minutes: a clock may be wrong
FIRST_CHECK_SECONDS = 16.0  # reachable members are connected by then
KEY_SECONDS = 365 * 86400.0  # this long before the root expires, ask for a root key that is kept offline


@dataclass
class Certificates:
    """Of one home. `directory` is its identity folder."""

    directory: Path
    catalog: Catalog
    credentials: Credentials
    trust: TrustStore
    ahead_seconds: dict[str, float] = field(default_factory=dict)  # by member: how far this clock is ahead, if skewed
    _reported: set[str] = field(default_factory=set)
    _seen: RootFeed = field(default_factory=RootFeed)

    def renew(self) -> None:
        """Renew and take over what is due; on the thread that changes the catalogue. What fails is logged once."""
        with self._logging_failure():
            self._renew_authorities()
        with self._logging_failure():
            self._note(renew_all(self.directory, self.catalog.clock.wall()))
        with self._logging_failure():
            self.credentials.reload(self.directory)
        self.trust.set_root(self.credentials.root)

    async def run(self, states: Callable[[], Mapping[str, PeerState]], peer_directory: PeerDirectory) -> None:
        """Renew once a minute, and ask members that are away for their time and root. Ends by cancellation."""
        away: set[str] = set()
        for rounds in count():
            with guarded(self.catalog.observer, "certificates"):
                known, before = states(), away
                away = {
                    domain for domain in peer_directory.members() if domain not in known or not known[domain].connected
                }
                for domain in self.ahead_seconds.keys() - peer_directory.members():
                    del self.ahead_seconds[domain]
                asks_all = not self.credentials.count(self.catalog.clock.wall()) or rounds % ASK_ROUNDS == 1
                if rounds or asks_all:
                    asked = away if asks_all else away - before
                    await asyncio.gather(*(self._ask(domain, peer_directory.endpoints(domain)) for domain in asked))
                self._seen = self.catalog.reader.root_state()
                await self.catalog.write(self.renew)
            seconds = CHECK_SECONDS if rounds else FIRST_CHECK_SECONDS
            await until_next_check(self.credentials, self.catalog.clock, seconds, self._has_root_changed)

    async def take_offered(self, root: bytes, member_ca: bytes) -> None:
        """Keep newer authorities that a caller without a certificate has brought, while this home's have ended."""
        if (root or member_ca) and not self.credentials.count(self.catalog.clock.wall()):
            with contextlib.suppress(CollectiveError):  # anybody can send them, also to a mistaken address
                self._note(await self.catalog.write(lambda: take_authorities(self.directory, root, member_ca)))

    def compare_clocks(self, domain: str, their_milliseconds: int) -> bool:
        """Compare the time in a member's answer, 0 if it has none. Returns whether the clocks differ."""
        ahead = self.catalog.clock.wall() - their_milliseconds / 1000
        if not their_milliseconds or abs(ahead) <= SKEW_SECONDS:
            self.ahead_seconds.pop(domain, None)
            return False
        if domain not in self.ahead_seconds:
            self.catalog.observer.warning("clock.differs", member=domain, ahead_seconds=round(ahead))
        self.ahead_seconds[domain] = ahead
        return True

    async def check_clock(self, domain: str, peer_directory: PeerDirectory) -> None:
        """Ask a member for its time now: a wrong clock makes a running home look gone. Raises: Refused."""
        if await self._ask(domain, peer_directory.endpoints(domain)) and (ahead := self.ahead_seconds.get(domain)):
            raise Refused(f"{domain} answers, and this machine's clock is {format_skew(ahead)} its clock", SKEW_HINT)

    def _has_root_changed(self) -> bool:
        with contextlib.suppress(CollectiveError):  # the next look reports it
            return self.catalog.reader.root_state() is not self._seen
        return False

    def findings(self) -> Iterable[Finding]:
        """The offline root key is needed for a renewal; this clock differs from other homes', or is before the
        beginning of the certificates."""
        now, ends = self.catalog.clock.wall(), self.credentials.ends()
        left_seconds = ends["root-ca"] - now
        if not self.ahead_seconds and now < min(ends.values()) and not self.credentials.count(now):
            today = datetime.fromtimestamp(now, UTC).date()
            what = f"this machine's clock says {today}, when this home's certificates did not count yet"
            yield Finding("error", what, "set it: sudo timedatectl set-ntp true", "clock")
        signs = self.catalog.reader.root_state().signer == self.catalog.own_domain
        if signs and left_seconds < KEY_SECONDS and not self.catalog.writer.writes("root", ""):
            yield Finding(
                "warning",
                f"the federation's root certificate ends in {format_span(left_seconds)}, and its key is not here",
                "put identity/root-ca.key back and start the coordinator: that renews it for five years",
                "root-key-away",
            )
        for ahead in (True, False):
            found = {one: by for one, by in self.ahead_seconds.items() if (by > 0) is ahead}
            if found:
                differ = len({format_skew(by) for by in found.values()}) > 1
                how = ("up to " if differ else "") + format_skew(max(found.values(), key=abs))
                yield Finding(
                    "warning",
                    f"this machine's clock is {how} that of {' and '.join(sorted(found))}",
                    f"{SKEW_HINT}; until then remove no home or node that seems gone",
                    "clock",
                )

    def _renew_authorities(self) -> None:
        reader, now = self.catalog.reader, self.catalog.clock.wall()
        if self.catalog.writer.writes("root", ""):
            self._note(renew_authorities(self.directory, now))
            if not self.catalog.writer.is_unverified(self.catalog.writer.root_feed_id):
                self._publish(RootAuthority.load(self.directory), now)
            return
        own = next((one for one in reader.members() if one.domain == self.catalog.own_domain), None)
        member_ca = own.ca_certificate.public_bytes(Encoding.DER) if own is not None else b""
        self._note(take_authorities(self.directory, reader.root_state().certificate, member_ca))

    def _publish(self, root: RootAuthority, now: float) -> None:
        """Publish the renewed root and member CA certificates in the root feed."""
        own_domain, operations = self.catalog.own_domain, list[feed_pb2.SuccessorRoot | feed_pb2.AdmitMember]()
        der = root.certificate.public_bytes(Encoding.DER)
        first = self.catalog.writer.applier.root_certificate.public_bytes(Encoding.DER)
        if der != (self.catalog.reader.root_state().certificate or first):
            operations.append(feed_pb2.SuccessorRoot(certificate=der))
        for member in self.catalog.reader.members():
            known = member.ca_certificate
            if member.domain == own_domain:
                known = load_certificate(self.directory / "member-ca.crt")
            ca = root.sign_again(known, now) if root.outlives(known, now) else known
            if not member.removed and ca != member.ca_certificate:
                admission = feed_pb2.AdmitMember(
                    member_domain=member.domain,
                    ca_certificate=ca.public_bytes(Encoding.DER),
                    generation=member.generation,
                    member_feed_id=member.feed_id,
                )
                operations.append(admission)
        if operations:
            self.catalog.writer.publish_root(*operations)

    async def _ask(self, domain: str, endpoints: Iterable[feed_pb2.Endpoint]) -> bool:
        """Whether a home answered that has this one's CA certificate: a stranger may have got that address."""
        places = [parse_host_port(end.lane) for end in endpoints if end.lane and not is_indirect(end)]
        reader = self.catalog.reader
        member = reader.active_members().get(domain)
        question = admission_pb2.GuestRequest(
            authorities=self.catalog.own_domain,
            offered_root=reader.root_state().certificate,
            offered_member_ca=member.ca_certificate.public_bytes(Encoding.DER) if member else b"",
        ).SerializeToString()
        read = partial(decoded, admission_pb2.GuestReply)  # earlier versions answer with the time and an error
        try:
            reply = await ask_first_as_guest(places, question, read, (Unreachable, Corrupt))
        except CollectiveError:
            self.ahead_seconds.pop(domain, None)
            return False
        self.compare_clocks(domain, reply.wall_milliseconds)
        answer = reply.current_root_certificate, reply.member_ca_certificate
        with self._logging_failure():
            self._note(await self.catalog.write(lambda: take_authorities(self.directory, *answer)))
        return bool(reply.member_ca_certificate)

    def _note(self, names: Iterable[str]) -> None:
        for name in names:
            self.catalog.observer.info("certificate.renewed", component=name)

    @contextlib.contextmanager
    def _logging_failure(self) -> Iterator[None]:
        try:
            yield
        except CollectiveError as error:
            if error.message not in self._reported:
                self.catalog.observer.warning("certificate.not_renewed", reason=error.message, hint=error.hint)
            self._reported.add(error.message)
