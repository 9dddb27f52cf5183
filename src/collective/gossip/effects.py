"""What the engine asks its driver to do."""

from dataclasses import dataclass

from collective.gossip.dissemination import Place
from collective.gossip.membership import StateChanged
from collective.wire.feed_pb2 import Endpoint


@dataclass(frozen=True)
class Send:
    """Hand this message to a peer; if that fails, call `unreachable`."""

    peer: str
    raw: bytes


@dataclass(frozen=True)
class Deliver:
    """Unverified entries of one feed, in order, that should lead up to `place`; if they do not, call `refused`."""

    peer: str
    feed: bytes
    entries: tuple[bytes, ...]
    place: Place


@dataclass(frozen=True)
class Pull:
    """Ask a peer for what these feeds have past their heads here, apply it, then call `pulled`."""

    peer: str
    feeds: tuple[bytes, ...]


@dataclass(frozen=True)
class EndpointsLearned:
    """A member said where it can be reached."""

    domain: str
    endpoints: tuple[Endpoint, ...]


@dataclass(frozen=True)
class Persist:
    """Keep this durably before anything after it is carried out."""

    state: bytes


Effect = Send | Deliver | Pull | StateChanged | EndpointsLearned | Persist
