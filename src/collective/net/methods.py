"""Every call that a coordinator or a storage node answers: who may make it, and what he can learn, spend and change.

Servers take from here who may call: for gRPC `rpc/server`, for data connections `guarded`, for callers without
a certificate `admission/invite_service`. A method that is not listed is not answered. What a call concerns (a
DataStore, a version) is judged by its handler; `needs` says by which right. `docs/protocol/callers.md` is written from
these tables.
"""

from collections.abc import Buffer, Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Flag, auto
from functools import lru_cache
from typing import Any, NamedTuple

from collective.core.errors import Misconfigured, Refused
from collective.identity import ComponentKind, PeerIdentity
from collective.net import calls
from collective.net.data.responses import DataCaller, DataHandler, QuickHandler, QuickReply


class CallerKind(Flag):
    """Kinds of callers. Members that were removed and machines that were revoked are none of them, and are refused at
    the handshake or at the next call."""

    SOCKET = auto()  # the user who may open this home
    OWN_ADMIN = auto()  # this member's clients, enrolled for `admin`
    OWN_READER = auto()  # … for `read`
    OWN_CLIENT = auto()  # all of them, mounts too
    OWN_COORDINATOR = auto()
    OWN_NODE = auto()
    COORDINATOR = auto()  # other members' …
    CLIENT = auto()
    NODE = auto()


NOBODY = CallerKind(0)
OWNER = CallerKind.SOCKET | CallerKind.OWN_ADMIN
LOOKING = CallerKind.SOCKET | CallerKind.OWN_READER
OWN_PROGRAMS = CallerKind.OWN_CLIENT | CallerKind.OWN_COORDINATOR
COORDINATORS = CallerKind.COORDINATOR | CallerKind.OWN_COORDINATOR
PROGRAMS = COORDINATORS | CallerKind.CLIENT | CallerKind.OWN_CLIENT
ANYBODY = PROGRAMS | CallerKind.NODE | CallerKind.OWN_NODE

OTHERS = CallerKind.COORDINATOR | CallerKind.CLIENT | CallerKind.NODE
KINDS = {
    ComponentKind.COORDINATOR: COORDINATORS,
    ComponentKind.CLIENT: CallerKind.CLIENT | CallerKind.OWN_CLIENT | CallerKind.OWN_READER | CallerKind.OWN_ADMIN,
    ComponentKind.NODE: CallerKind.NODE | CallerKind.OWN_NODE,
}
CAPABILITIES = {"admin": CallerKind.OWN_ADMIN, "read": CallerKind.OWN_READER}
"""Words in the certificates of clients."""


def who_is(identity: PeerIdentity, own_domain: str) -> CallerKind:
    """What a component is to a home of the member `own_domain`; a client can be several of them."""
    kind = KINDS.get(identity.kind, NOBODY)
    if identity.member_domain != own_domain:
        return kind & OTHERS
    who = kind & ~OTHERS
    for word, enrolled in CAPABILITIES.items():
        if word not in identity.capabilities:
            who &= ~enrolled
    return who


@lru_cache(maxsize=1024)  # a film asks a hundred times a second
def check_caller(identity: PeerIdentity, own_domain: str, callers: CallerKind) -> None:
    """Raises: Refused, when the component is none of `callers`."""
    who = who_is(identity, own_domain)
    if who & callers:
        return
    lacking = next((word for word, needed in CAPABILITIES.items() if callers & needed), "")
    if lacking and who & CallerKind.OWN_CLIENT:
        name = identity.address.local_part
        anew = f"collective enroll revoke {name}, then collective enroll token --as {name} --admin"
        raise Refused(f"{identity.address} is not enrolled for {lacking}", f"at the coordinator: {anew}")
    raise Refused(f"{identity.address} may not ask that")


@dataclass(frozen=True)
class Caller:
    """A caller; `identity` None on the home's own Unix socket. `address`: the IP address it calls from, "" there.

    `attached`: where an answer can have bytes behind its message, they are put here.
    """

    identity: PeerIdentity | None
    address: str = ""
    attached: list[bytes] | None = None

    @property
    def peer(self) -> PeerIdentity:
        """As `identity`. Raises: Refused on the local socket, where callers have no certificate."""
        if self.identity is None:
            raise Refused("this call is for other components, not for the local socket")
        return self.identity


Handler = Callable[[Caller, Any], Any]
"""Answers one method: (who calls, request) -> the reply, or several."""


class Method(NamedTuple):
    """`needs`: the right by which the handler judges what is asked for. `learns`, `spends`, `changes`: what the caller
    can at most, "" for nothing."""

    callers: CallerKind
    needs: str = ""
    learns: str = ""
    spends: str = ""
    changes: str = ""


_READ_OR_QUEUED = "READ; none when this home's built-in `client` asks for a version that is only queued here"
_OPEN = Method(
    PROGRAMS,
    "READ",
    "lists of chunks, which tickets open; not whether what he may not read exists",
    "a signature and up to 2 MiB read from a node",
)
_SUBMIT = Method(
    COORDINATORS,
    "WRITE, and DELETE for what others made",
    "with READ whether his expectations hold, else only of what he did himself",
    "an entry; space up to the quotas",
    "files where he may",
)

RPC: Mapping[str, Method] = {
    "Federation/PeerConnect": Method(COORDINATORS, "", "addresses, nodes and how far each feed is"),
    "Federation/Gossip": Method(
        COORDINATORS, "", "who is alive, and that there are new entries", "", "when the caller was heard"
    ),
    "Federation/Follow": Method(
        COORDINATORS,
        "being a host, or READ, for a DataStore's feed",
        "signed entries; names stay encrypted without the DataStore's key",
        "reading the database, up to what is new",
    ),
    "Federation/OpenVersion": _OPEN._replace(needs=_READ_OR_QUEUED),
    "Federation/OpenVersions": _OPEN,
    "Federation/FetchPages": Method(PROGRAMS, _READ_OR_QUEUED, "lists of chunks"),
    "Federation/OfferCopy": Method(
        COORDINATORS,
        "owning the DataStore, or having written the version for this owner",
        "whether there is space for it",
        "space on nodes, up to the pledge",
    ),
    "Federation/CompleteCopy": Method(
        COORDINATORS,
        "as OfferCopy; chunks that he sent, or may read there",
        "",
        "a comparison with the nodes; an entry",
        "which copies this home states",
    ),
    "Federation/Ping": Method(PROGRAMS, "", "the address he is seen from, and this home's nodes"),
    "Federation/Reach": Method(
        COORDINATORS,
        "",
        "whether his own addresses can be dialled, and this home's time",
        "some connections to the addresses that his member record has",
    ),
    "Federation/ShareRights": Method(
        COORDINATORS, "SHARE, and the rights passed on", "", "an entry", "grants to single members"
    ),
    "Federation/UnshareRights": Method(COORDINATORS, "having passed them on", "", "an entry", "those grants"),
    "Federation/Submit": _SUBMIT,
    "Federation/LeaseNumbers": Method(
        COORDINATORS, "WRITE", "about how many inode numbers were given out", "an entry, for 65,536 numbers or more"
    ),
    "Federation/ReadSegments": Method(PROGRAMS, "a read ticket", "encrypted chunks of its versions", "a node's reads"),
    "Federation/HandBack": Method(
        COORDINATORS,
        "entries that this home signed itself",
        "",
        "a check of each signature",
        "own feeds, after a database was lost",
    ),
    "Federation/Admit": Method(
        COORDINATORS,
        "a newcomer's request, signed with an invite's key",
        "the newcomer's certificate",
        "an entry",
        "who is a member",
    ),
    "Membership/RegisterNode": Method(
        CallerKind.OWN_NODE,
        "",
        "the key that tickets are signed with",
        "",
        "where this node is; its own certificate's end",
    ),
    "Control/CreateDataStore": Method(
        OWNER, changes="DataStores and their settings; not the end of append-only, which the socket alone can"
    ),
    "Control/ListDataStores": Method(LOOKING, learns="DataStores, grants, and what members use"),
    "Control/ShowDataStore": Method(LOOKING, learns="the same of one"),
    "Control/RenameDataStore": Method(OWNER, changes="a DataStore's path, and with it who may do what there"),
    "Control/AdoptDataStore": Method(
        OWNER, "READ in a removed member's DataStore", changes="whose that DataStore is, at every home that can read it"
    ),
    "Control/DeleteDataStore": Method(OWNER, changes="a DataStore, or its return"),
    "Control/GrantRights": Method(OWNER, changes="grants"),
    "Control/RevokeRights": Method(OWNER, changes="grants"),
    "Control/PlanRevocation": Method(OWNER, learns="which grants a revocation would withdraw"),
    "Control/ExplainRight": Method(OWNER, learns="by which grant a member may do something"),
    "Control/BeginUpload": Method(OWNER, "", "the DataStore's keys", "space on the nodes"),
    "Control/Commit": Method(OWNER, "in other members' DataStores their grants", changes="files"),
    "Control/AwaitLevel": Method(OWNER, learns="which members hold a version"),
    "Control/ListFiles": Method(LOOKING, "", "all names that this home may read"),
    "Control/ListVersions": Method(LOOKING, learns="earlier versions of a file, and who wrote them"),
    "Control/ShowChunks": Method(LOOKING, learns="where a file's chunks lie"),
    "Control/ListRemoved": Method(LOOKING, learns="what was removed, and by whom"),
    "Control/EmptyTrash": Method(OWNER, changes="removed files and earlier versions: they are gone for good"),
    "Control/ListFilesAt": Method(LOOKING, learns="names as they were"),
    "Control/CatchUp": Method(OWNER, learns="whose changes have not arrived"),
    "Control/FlushMounts": Method(OWNER, learns="why mounts cannot send their changes"),
    "Control/ListPending": Method(LOOKING, learns="changes that their owners have not taken"),
    "Control/DiscardPending": Method(OWNER, changes="those that were refused: they are given up"),
    "Control/RetryPending": Method(OWNER, changes="those that were refused: they are sent again"),
    "Control/Bundle": Method(OWNER, "holding the root key", "", "an entry", "who is a member"),
    "Control/CreateInvite": Method(OWNER, learns="the code", changes="invites"),
    "Control/CreateToken": Method(OWNER, learns="the code", changes="machines of this home"),
    "Control/ListInvites": Method(OWNER, learns="invites and who came by them"),
    "Control/RevokeInvite": Method(OWNER, changes="invites"),
    "Control/ConfirmMember": Method(OWNER, changes="a newcomer's first grants"),
    "Control/SetRecoveryKey": Method(CallerKind.SOCKET, changes="which words open the backup of this home's keys"),
    "Control/AllowRecovery": Method(
        OWNER, "the other member's home not answering", "a code for that member's encrypted keys", "an entry"
    ),
    "Control/HandOver": Method(
        CallerKind.SOCKET,
        "not having the root key",
        "an invite's code",
        "an entry",
        "who goes on in this member's place",
    ),
    "Control/Leave": Method(OWNER, changes="this home's membership"),
    "Control/RemoveMember": Method(OWNER, "holding the root key", changes="who is a member"),
    "Control/PurgeMember": Method(OWNER, changes="this home's copies of a removed member's files: they are deleted"),
    "Control/AddDeputy": Method(OWNER, "holding the root key", changes="who may take over admitting members, for good"),
    "Control/TakeOver": Method(
        OWNER, "being a deputy, while the home that admits members is silent", changes="who does"
    ),
    "Control/RevokeMachine": Method(OWNER, changes="machines of this home"),
    "Control/Pin": Method(OWNER, changes="which files this home keeps on its nodes"),
    "Control/DrainNode": Method(OWNER, changes="which node chunks lie on"),
    "Control/Status": Method(LOOKING, learns="the state of this home"),
    "Control/CheckReach": Method(LOOKING, "", "how other homes reach this one", "a call to each"),
    "Control/ShowPaths": Method(LOOKING, "", "addresses of other homes", "a call to each address, if asked"),
}
"""gRPC methods of coordinators."""

_TICKET = Method(ANYBODY, "a ticket for this member", "", "a check of a signature")
_PAGE = Method(ANYBODY, "a read ticket whose layout names the page")
_READ = Method(
    ANYBODY,
    "a read ticket and pages that list the chunk; none for the own coordinator",
    "encrypted chunks",
    "reading the disk",
)
_RELAY = _READ._replace(needs="a read ticket and pages that list the chunk", spends="a node's reads, eight at once")

COORDINATOR_DATA: Mapping[int, Method] = {
    calls.PRESENT.number: _TICKET,
    calls.PRESENT_PAGE.number: _PAGE,
    calls.READ.number: _RELAY,
    calls.OPEN_READ.number: _RELAY,
    **{method.number: row for name, row in RPC.items() if (method := calls.PEER_METHODS.get(name.split("/")[1]))},
    calls.RESERVE_NAME.number: Method(
        PROGRAMS, "READ and WRITE", "whether a name is free", "the name, for some seconds"
    ),
    calls.EVENTS.number: Method(
        OWN_PROGRAMS, learns="that something changed", changes="which files count as popular at this home"
    ),
    calls.SUBMIT_TO_OWN.number: Method(OWN_PROGRAMS, "in other members' DataStores their grants", changes="files"),
    calls.LEASE_OWN_NUMBERS.number: Method(OWN_PROGRAMS, spends="inode numbers"),
    calls.CLAIM.number: Method(OWN_PROGRAMS, changes="which journal a mount answers for"),
    calls.LEASE_DIRECTORY.number: Method(OWN_PROGRAMS, spends="the right to change a folder, which others wait for"),
    calls.RENEW.number: Method(OWN_PROGRAMS, "", "the space that is left", "the same for longer"),
    calls.BEGIN_UPLOAD.number: Method(OWN_PROGRAMS, "", "the DataStore's keys", "space on the nodes"),
    calls.AWAIT_LEVEL.number: Method(OWN_PROGRAMS, learns="which members hold a version"),
    calls.WAIT.number: Method(CallerKind.COORDINATOR, "", "the address he is seen from", "a connection"),
    calls.FORWARD.number: Method(
        CallerKind.COORDINATOR, "that the other member waits here", "", "forwarded bytes, at a limited rate"
    ),
    calls.OPEN_TUNNEL.number: Method(CallerKind.COORDINATOR, "", "whether a node runs", "a connection to that node"),
    calls.PUNCH_HOLE.number: Method(
        CallerKind.COORDINATOR, "that the other member waits here", "the address that it is seen from"
    ),
    calls.PUNCH_HOLE_ALONE.number: Method(
        CallerKind.COORDINATOR,
        "that its address is public",
        "a free port",
        "a connection to that address",
    ),
}
"""Methods of data connections that coordinators answer."""

_COORDINATOR_ONLY = Method(CallerKind.OWN_COORDINATOR)
_WRITE = Method(ANYBODY, "an upload ticket", "", "space, up to the ticket's limit", "chunks that are not there yet")
NODE_DATA: Mapping[int, Method] = {
    calls.PRESENT.number: _TICKET,
    calls.PRESENT_PAGE.number: _PAGE,
    calls.READ.number: _READ,
    calls.OPEN_READ.number: _READ,
    calls.WRITE.number: _WRITE,
    calls.WRITE_MANY.number: _WRITE,
    calls.WRITE_SHARED.number: _WRITE._replace(callers=OWN_PROGRAMS),
    calls.HAS.number: Method(
        ANYBODY, "an upload ticket; none for the own coordinator", "which chunks are there, of those whose ids he knows"
    ),
    calls.PUSH.number: _COORDINATOR_ONLY._replace(spends="the line to another home"),
    calls.NODE_STATUS.number: _COORDINATOR_ONLY._replace(
        learns="the state of the disk", changes="from which time on tickets count"
    ),
    calls.CHUNKS.number: _COORDINATOR_ONLY._replace(learns="the ids of all chunks"),
    calls.DELETE.number: _COORDINATOR_ONLY._replace(changes="chunks: they are gone for good"),
    calls.KEEP_HEAD.number: _COORDINATOR_ONLY._replace(changes="the kept heads of feeds, forward"),
    calls.HEADS.number: _COORDINATOR_ONLY._replace(learns="the kept heads of feeds"),
}
"""Methods of data connections that storage nodes answer."""

LAST_OF_FIRST_RELEASE, LAST_OF_SECOND_RELEASE = calls.CLAIM.number, calls.REGISTER_NODE.number


def answered_by_release(kind: ComponentKind, *, knows_ping: bool) -> frozenset[int]:
    """What a component answers whose greeting does not say so: it is of the first release, or, if it answers a ping, of
    the second. Later methods have higher numbers, but for OPEN_READ at coordinators."""
    coordinator = COORDINATOR_DATA.keys() - {calls.OPEN_READ.number}
    methods = {ComponentKind.COORDINATOR: coordinator, ComponentKind.NODE: set(NODE_DATA)}.get(kind, ())
    last = LAST_OF_SECOND_RELEASE if knows_ping else LAST_OF_FIRST_RELEASE
    return frozenset(number for number in methods if number <= last)


GUEST: Mapping[str, Method] = {
    "invite_id": Method(NOBODY, "an invite's id", "the invite's terms"),
    "join": Method(
        NOBODY,
        "a request signed with an open invite's key",
        "the certificate, and who is a member; with a code for a lost home its encrypted keys",
        "an entry",
        "who is a member, or a machine of this home",
    ),
    "renew": Method(
        NOBODY, "a certificate of this home that is not revoked, and its key", "the same certificate, for longer"
    ),
    "authorities": Method(
        NOBODY,
        "a member's domain",
        "that member's CA certificate, as it was last signed",
        "a check of two signatures, while this home's certificates have ended",
        "then its root and CA, to newer ones that the root's key has signed",
    ),
    "first_entries": Method(
        NOBODY, "entries that a new member signed", "", "a check of each signature", "that member's feed"
    ),
}
"""Questions that callers without a certificate may ask a coordinator's data port, 30 a minute of an address. Every
answer has the root certificate and this home's time."""


def guarded(
    handlers: Mapping[int, DataHandler], methods: Mapping[int, Method], own_domain: str
) -> Mapping[int, DataHandler]:
    """The handlers, for those callers that the table names. Raises: Misconfigured (one of them is not in it)."""
    if unknown := handlers.keys() - methods.keys():
        raise Misconfigured(f"nothing says who may call method {sorted(unknown)}")
    return {number: _guarded(handler, methods[number].callers, own_domain) for number, handler in handlers.items()}


def _guarded(handler: DataHandler, callers: CallerKind, own_domain: str) -> DataHandler:
    async def answer(caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        check_caller(caller.peer, own_domain, callers)
        return await handler(caller, head, body)

    if not isinstance(handler, QuickHandler):
        return answer

    def at_once(caller: DataCaller, head: bytes, body: memoryview, out: memoryview) -> QuickReply:
        check_caller(caller.peer, own_domain, callers)
        return handler.at_once(caller, head, body, out)

    return QuickHandler(at_once, answer)
