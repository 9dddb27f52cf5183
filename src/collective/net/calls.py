"""Every method of data connections: its number, its request and reply. Who may call it stands in `net/methods`."""

from collections.abc import Awaitable, Buffer, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from google.protobuf.message import Message

from collective.net.decoding import decoded
from collective.wire import admission_pb2, control_pb2, gossip_pb2, lane_pb2, submit_pb2

if TYPE_CHECKING:
    from collective.net.data.connection import DataConnection
    from collective.net.data.responses import DataCaller, DataHandler


@dataclass(frozen=True)
class DataMethod[Request: Message, Reply: Message]:
    """Its messages are the heads of the frames; beside them there may be bytes."""

    number: int
    request: type[Request]
    reply: type[Reply]
    in_body: ClassVar[bool] = False

    async def ask(
        self,
        connection: DataConnection,
        request: Request,
        timeout_seconds: float,
        body: Buffer = b"",
        *,
        stays: bool = True,
    ) -> Reply:
        """See `DataConnection.call`; without the bytes beside the reply."""
        raw = request.SerializeToString()
        frame = (b"", raw) if self.in_body else (raw, body)
        answer = await connection.call(self.number, *frame, timeout_seconds=timeout_seconds, stays=stays)
        # what is answered at once is always the head
        return decoded(self.reply, bytes(answer.body) or answer.head if self.in_body else answer.head)

    async def ask_into(
        self,
        connection: DataConnection,
        request: Request,
        timeout_seconds: float,
        into: memoryview,
        body: Buffer = b"",
        *,
        stays: bool = True,
    ) -> tuple[Reply, int]:
        """As `ask`, where the messages are heads: the reply, and how many bytes beside it stand in `into`."""
        raw = request.SerializeToString()
        answer = await connection.call(self.number, raw, body, into=into, timeout_seconds=timeout_seconds, stays=stays)
        return decoded(self.reply, answer.head), len(answer.body)

    def answered_by(self, answer: Callable[[DataCaller, Request], Awaitable[Reply]]) -> DataHandler:
        """The handler, where no bytes stand beside the messages."""

        async def handle(caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
            reply = await answer(caller, self.request.FromString(bytes(body) if self.in_body else head))
            raw = reply.SerializeToString()
            return (b"", (raw,)) if self.in_body else (raw, ())

        return handle


class BodyMethod[Request: Message, Reply: Message](DataMethod[Request, Reply]):
    """Its messages, which may be large, are the bodies of the frames."""

    in_body = True


@dataclass(frozen=True)
class PeerMethod[Request: Message, Reply: Message](BodyMethod[Request, Reply]):
    """A coordinator also answers it by gRPC, under this name. `is_large`: its answers are, so that other calls would
    wait behind them."""

    name: str
    is_large: bool = False


PING_CONNECTION = int(lane_pb2.LANE_PING)
"""Without messages: the connection itself answers it."""
PRESENT = DataMethod(lane_pb2.LANE_PRESENT, lane_pb2.PresentRequest, lane_pb2.PresentReply)
PRESENT_PAGE = DataMethod(lane_pb2.LANE_PRESENT_PAGE, lane_pb2.PresentPageRequest, lane_pb2.PresentPageReply)
READ = DataMethod(lane_pb2.LANE_READ, lane_pb2.ReadRequest, lane_pb2.ReadReply)
OPEN_READ = DataMethod(lane_pb2.LANE_OPEN_READ, lane_pb2.OpenReadRequest, lane_pb2.OpenReadReply)
WRITE = DataMethod(lane_pb2.LANE_WRITE, lane_pb2.WriteRequest, lane_pb2.WriteReply)
WRITE_MANY = DataMethod(lane_pb2.LANE_WRITE_MANY, lane_pb2.WriteManyRequest, lane_pb2.WriteManyReply)
WRITE_SHARED = DataMethod(lane_pb2.LANE_WRITE_SHARED, lane_pb2.WriteSharedRequest, lane_pb2.WriteReply)
HAS = DataMethod(lane_pb2.LANE_HAS, lane_pb2.HasRequest, lane_pb2.HasReply)
PUSH = DataMethod(lane_pb2.LANE_PUSH, lane_pb2.PushRequest, lane_pb2.PushReply)
NODE_STATUS = DataMethod(lane_pb2.LANE_NODE_STATUS, lane_pb2.NodeStatusRequest, lane_pb2.NodeStatusReply)
CHUNKS = DataMethod(lane_pb2.LANE_CHUNKS, lane_pb2.ChunksRequest, lane_pb2.ChunksReply)
DELETE = DataMethod(lane_pb2.LANE_DELETE, lane_pb2.DeleteRequest, lane_pb2.DeleteReply)
KEEP_HEAD = DataMethod(lane_pb2.LANE_KEEP_HEAD, lane_pb2.KeepHeadRequest, lane_pb2.KeepHeadReply)
HEADS = DataMethod(lane_pb2.LANE_HEADS, lane_pb2.HeadsRequest, lane_pb2.HeadsReply)
EVENTS = DataMethod(lane_pb2.LANE_EVENTS, lane_pb2.EventsRequest, lane_pb2.EventsReply)
LEASE_DIRECTORY = DataMethod(
    lane_pb2.LANE_LEASE_DIRECTORY, lane_pb2.LeaseDirectoryRequest, lane_pb2.LeaseDirectoryReply
)
RECALL = DataMethod(lane_pb2.LANE_RECALL, lane_pb2.RecallRequest, lane_pb2.RecallReply)
RENEW = DataMethod(lane_pb2.LANE_RENEW, lane_pb2.RenewRequest, lane_pb2.RenewReply)
WAIT = DataMethod(lane_pb2.LANE_WAIT, lane_pb2.WaitRequest, lane_pb2.WaitReply)
CALL_BACK = DataMethod(lane_pb2.LANE_CALL_BACK, lane_pb2.CallBackRequest, lane_pb2.CallBackReply)
FORWARD = DataMethod(lane_pb2.LANE_OPEN_LINE, lane_pb2.OpenLineRequest, lane_pb2.OpenLineReply)
PUNCH_HOLE = DataMethod(lane_pb2.LANE_MEET, lane_pb2.MeetRequest, lane_pb2.MeetReply)
PUNCH_HOLE_BACK = DataMethod(lane_pb2.LANE_MEET_BACK, lane_pb2.MeetBackRequest, lane_pb2.MeetBackReply)
PUNCH_HOLE_ALONE = DataMethod(lane_pb2.LANE_PUNCH, lane_pb2.PunchRequest, lane_pb2.PunchReply)

OPEN_TUNNEL = BodyMethod(lane_pb2.LANE_OPEN_TUNNEL, lane_pb2.OpenTunnelRequest, lane_pb2.OpenLineReply)
SUBMIT_TO_OWN = BodyMethod(lane_pb2.LANE_SUBMIT, submit_pb2.SubmitRequest, submit_pb2.SubmitReply)
LEASE_OWN_NUMBERS = BodyMethod(
    lane_pb2.LANE_LEASE_NUMBERS, submit_pb2.LeaseNumbersRequest, submit_pb2.LeaseNumbersReply
)
BEGIN_UPLOAD = BodyMethod(lane_pb2.LANE_BEGIN_UPLOAD, control_pb2.BeginUploadRequest, control_pb2.BeginUploadReply)
AWAIT_LEVEL = BodyMethod(lane_pb2.LANE_AWAIT_LEVEL, control_pb2.AwaitLevelRequest, control_pb2.AwaitLevelReply)
CLAIM = BodyMethod(lane_pb2.LANE_CLAIM, lane_pb2.ClaimRequest, lane_pb2.ClaimReply)
FLUSH = BodyMethod(lane_pb2.LANE_FLUSH, control_pb2.FlushMountsRequest, control_pb2.FlushMountsReply)
RESERVE_NAME = BodyMethod(lane_pb2.LANE_RESERVE_NAME, submit_pb2.ReserveNameRequest, submit_pb2.ReserveNameReply)

PEER_CONNECT = PeerMethod(
    lane_pb2.LANE_PEER_CONNECT, control_pb2.PeerConnectRequest, control_pb2.PeerConnectReply, "PeerConnect"
)
GOSSIP = PeerMethod(lane_pb2.LANE_GOSSIP, gossip_pb2.SignedGossip, control_pb2.GossipReply, "Gossip")
FOLLOW = PeerMethod(lane_pb2.LANE_FOLLOW, control_pb2.FollowRequest, control_pb2.FollowReply, "Follow", is_large=True)
PING = PeerMethod(lane_pb2.LANE_PING_COORDINATOR, control_pb2.PingRequest, control_pb2.PingReply, "Ping")
OPEN_VERSION = PeerMethod(
    lane_pb2.LANE_OPEN_VERSION, control_pb2.OpenVersionRequest, control_pb2.OpenVersionReply, "OpenVersion"
)
OPEN_VERSIONS = PeerMethod(
    lane_pb2.LANE_OPEN_VERSIONS, control_pb2.OpenVersionsRequest, control_pb2.OpenVersionsReply, "OpenVersions"
)
FETCH_PAGES = PeerMethod(
    lane_pb2.LANE_FETCH_PAGES, control_pb2.FetchPagesRequest, control_pb2.FetchPagesReply, "FetchPages"
)
OFFER_COPY = PeerMethod(lane_pb2.LANE_OFFER_COPY, control_pb2.OfferCopyRequest, control_pb2.OfferCopyReply, "OfferCopy")
COMPLETE_COPY = PeerMethod(
    lane_pb2.LANE_COMPLETE_COPY, control_pb2.CompleteCopyRequest, control_pb2.CompleteCopyReply, "CompleteCopy"
)
REACH = PeerMethod(lane_pb2.LANE_REACH, control_pb2.ReachRequest, control_pb2.ReachReply, "Reach")
SHARE_RIGHTS = PeerMethod(
    lane_pb2.LANE_SHARE_RIGHTS, control_pb2.GrantRightsRequest, control_pb2.GrantRightsReply, "ShareRights"
)
UNSHARE_RIGHTS = PeerMethod(
    lane_pb2.LANE_UNSHARE_RIGHTS, control_pb2.RevokeRightsRequest, control_pb2.RevokeRightsReply, "UnshareRights"
)
SUBMIT = PeerMethod(lane_pb2.LANE_SUBMIT_TO_OWNER, submit_pb2.SubmitRequest, submit_pb2.SubmitReply, "Submit")
LEASE_NUMBERS = PeerMethod(
    lane_pb2.LANE_LEASE_OWNERS_NUMBERS, submit_pb2.LeaseNumbersRequest, submit_pb2.LeaseNumbersReply, "LeaseNumbers"
)
HAND_BACK = PeerMethod(lane_pb2.LANE_HAND_BACK, control_pb2.HandBackRequest, control_pb2.HandBackReply, "HandBack")
ADMIT = PeerMethod(lane_pb2.LANE_ADMIT, admission_pb2.AdmitRequest, admission_pb2.AdmitReply, "Admit")
REGISTER_NODE = PeerMethod(
    lane_pb2.LANE_REGISTER_NODE, control_pb2.RegisterNodeRequest, control_pb2.RegisterNodeReply, "RegisterNode"
)
PEER_METHODS: Mapping[str, PeerMethod[Any, Any]] = {
    method.name: method for method in list(globals().values()) if isinstance(method, PeerMethod)
}
"""By name."""
