"""The client side of gRPC calls: one channel for each component and place.

The TLS name of a channel is the component's own dNSName (`coord.alice.media.collective`), which only a CA constrained
to that member can certify; host names and addresses prove nothing. A channel whose connection failed is closed, so that
the next call dials and judges again; so are those to a removed member, and those without a call for a minute.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import grpc
from google.protobuf.message import Message

from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.core.tasks import Tasks
from collective.identity import Credentials, TrustStore
from collective.net.paths.connector import Connector, no_answer
from collective.net.racing import first_to_succeed
from collective.net.rpc.calls import OPTIONS, ConnectionFailed, NoAnswer, call_stream, call_unary, settled
from collective.net.rpc.quiet_threads import quiet_threads
from collective.net.tls import TrustWatch, handshake_error

IDLE_SECONDS = 60.0  # gRPC keeps threads that wake up several times a second while there is a channel
DIAL_OPTIONS = (
    # a peer that comes back is found again within a second, not after gRPC's usual two minutes
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 2000),
    # Despite its name this is how long one attempt may take: TCP, TLS and the first HTTP/2 settings, four round trips,
    # with lost packets sent again after 1 and 3 s. Source: gRPC's doc/connection-backoff.md, MIN_CONNECT_TIMEOUT.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    # homes are reached directly: a proxy for web pages knows neither their addresses nor their certificates
    ("grpc.enable_http_proxy", 0),
)


@dataclass(eq=False)
class _Link:
    """One channel, with its calls under way. `idle`: when there are none, the timer that closes it."""

    channel: grpc.aio.Channel
    chain_pem: bytes
    calls: int = 0
    idle: asyncio.TimerHandle | None = None
    is_closed: bool = False


class Channels:
    """Calls to other components by their address and place. Belongs to one event loop."""

    def __init__(self, credentials: Credentials, trust: TrustStore, connector: Connector | None = None) -> None:
        """`connector` opens places that are no HOST:PORT."""
        self._credentials = credentials
        self._trust = trust
        self._connector = connector or Connector()
        self._open: dict[tuple[str, str], _Link] = {}
        self._closing = Tasks()
        self._trust_watch = TrustWatch(trust, self._close_removed)

    async def unary[Reply: Message](
        self,
        peer: FederatedAddress,
        place: str,
        method: str,
        request: Message,
        reply_type: type[Reply],
        timeout_seconds: float,
    ) -> Reply:
        """One call. Raises: what the peer raised, Unreachable, Refused (not the peer meant, or removed)."""
        with self._using(peer, place) as channel:
            return await call_unary(channel, f"{peer} at {place}", method, request, reply_type, timeout_seconds)

    async def stream[Reply: Message](
        self, peer: FederatedAddress, place: str, method: str, request: Message, reply_type: type[Reply]
    ) -> AsyncGenerator[Reply]:
        """A stream of answers, until it ends. Raises as `unary`."""
        with self._using(peer, place) as channel:
            async with contextlib.aclosing(
                call_stream(channel, f"{peer} at {place}", method, request, reply_type)
            ) as replies:
                async for reply in replies:
                    yield reply

    async def first_place(self, peer: FederatedAddress, places: Sequence[str], timeout_seconds: float) -> str:
        """Where the peer is connected, or connects first. If all connections fail, the first place, so that the call
        there reports why. Raises: Unreachable (no place, or none answers in time), Refused (removed)."""
        if not places:
            raise Unreachable(f"no address of {peer} is known")
        for place in places:
            link = self._open.get((str(peer), place))
            if len(places) == 1 or (link and link.channel.get_state() is grpc.ChannelConnectivity.READY):
                return place

        async def connect(place: str) -> str:
            with self._using(peer, place) as channel:
                if not await settled(channel):
                    raise ConnectionFailed(f"{peer} does not answer at {place}")
            return place

        try:
            async with asyncio.timeout(timeout_seconds):
                return await first_to_succeed([partial(connect, place) for place in places], dispose=str)
        except TimeoutError:
            raise no_answer(peer, places) from None
        except Unreachable:
            return places[0]

    async def connects(self, peer: FederatedAddress, place: str, timeout_seconds: float) -> bool:
        """Whether the peer is connected at this place, or connects; if not, a call there says why. Raises:
        Unreachable after the timeout."""
        with contextlib.suppress(TimeoutError), self._using(peer, place) as channel:
            async with asyncio.timeout(timeout_seconds):
                return await settled(channel)
        raise no_answer(peer, [place])

    async def close(self) -> None:
        """Close all channels; calls under way fail with Unreachable."""
        self._trust_watch.stop()
        for key in list(self._open):
            self._drop(key)
        await self._closing.ended()

    @contextlib.contextmanager
    def _using(self, peer: FederatedAddress, place: str) -> Iterator[grpc.aio.Channel]:
        """The channel, kept while the call lasts; the next call dials anew when its connection failed."""
        key = str(peer), place
        link = self._link(peer, place)
        link.calls += 1
        if link.idle is not None:
            link.idle.cancel()
        try:
            yield link.channel
        except (ConnectionFailed, NoAnswer) as error:
            # one that is still being connected has a limit of its own, which may be longer than a call's
            is_late = isinstance(error, NoAnswer) and link.channel.get_state() is grpc.ChannelConnectivity.CONNECTING
            if self._open.get(key) is link and not is_late:
                del self._open[key]
            if failure := self._connector.dial_failure(peer, place):
                raise handshake_error(failure, f"{peer} at {place}") from error
            raise Unreachable(error.message, error.hint) from error
        finally:
            link.calls -= 1
            if not link.calls and self._open.get(key) is link:
                link.idle = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._drop, key)
            elif not link.calls:  # it failed, or was dialled with a certificate that was renewed since
                self._close(link)

    def _link(self, peer: FederatedAddress, place: str) -> _Link:
        self._trust.check_may_call(peer.domain)
        self._trust_watch.start()
        key = (str(peer), place)
        link = self._open.get(key)
        if link is None or link.chain_pem is not self._credentials.chain_pem:
            if link is not None and not link.calls:
                self._close(link)
            options = (*OPTIONS, *DIAL_OPTIONS, ("grpc.ssl_target_name_override", peer.dns_name()))
            with quiet_threads():
                credentials = grpc.ssl_channel_credentials(
                    self._credentials.root_pem, self._credentials.key_pem, self._credentials.chain_pem
                )
                channel = grpc.aio.secure_channel(self._connector.target(peer, place), credentials, options=options)
            link = self._open[key] = _Link(channel, self._credentials.chain_pem)
        return link

    def _drop(self, key: tuple[str, str]) -> None:
        self._close(self._open.pop(key))

    def _close(self, link: _Link) -> None:
        if link.idle is not None:
            link.idle.cancel()
        if not link.is_closed:
            link.is_closed = True
            self._closing.start(link.channel.close())

    def _close_removed(self) -> None:
        for key in list(self._open):
            if not self._trust.is_trusted(key[0].partition("@")[2]):
                self._drop(key)
