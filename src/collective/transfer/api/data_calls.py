"""gRPC methods that a coordinator also answers over data connections, where they take less work."""

import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Buffer, Mapping, Sequence
from typing import Any

from google.protobuf.message import Message

from collective.core.errors import CollectiveError
from collective.net.calls import PEER_METHODS, PeerMethod
from collective.net.data.responses import DataCaller, DataHandler
from collective.net.methods import Caller, Handler
from collective.wire import lane_pb2


def data_calls(handlers: Mapping[str, Handler], answered: Counter[tuple[str, str]]) -> Mapping[int, DataHandler]:
    """By the handlers that answer the same calls over gRPC, their audit included. `answered` counts them as
    `RpcServer` does."""
    return {
        method.number: _answering(name, handlers[name], method, answered)
        for name, method in PEER_METHODS.items()
        if name in handlers
    }


def _answering(
    name: str, handler: Handler, method: PeerMethod[Any, Any], answered: Counter[tuple[str, str]]
) -> DataHandler:
    async def answer(caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        attached: list[bytes] = []
        request = method.request.FromString(bytes(body))
        seen_address = caller.seen_address.rpartition(":")[0].strip("[]")
        answer, reply = handler(Caller(caller.peer, seen_address, attached), request), Message()
        try:
            if isinstance(answer, AsyncGenerator):
                async with contextlib.aclosing(answer):
                    reply = await anext(answer)  # the next question says how far that came
            else:
                reply = await answer
        except Exception as error:
            answered[name, type(error).__name__.lower() if isinstance(error, CollectiveError) else "internal"] += 1
            raise
        answered[name, "ok"] += 1
        message = reply.SerializeToString()
        head = lane_pb2.CallReply(message_bytes=len(message)).SerializeToString() if attached else b""
        return head, (message, *attached)

    return answer
