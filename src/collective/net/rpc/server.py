"""The server side of gRPC calls: mutual TLS, and every method of the contract answered by one handler.

The caller is judged at every call, by the certificate that it showed to the `gate`: its chain, then whether
`net/methods` lets such a component call; on a stream again before every message, so nothing leaves after trust was
lost. On the home's Unix socket the caller is the user who may open it.
"""

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from collective.core.clock import Clock
from collective.core.disk_errors import unexpected_error
from collective.core.errors import CollectiveError, Full, Misconfigured, Refused, codes_of, kind_name
from collective.core.observe import SILENT, Observer
from collective.core.sizes import MIB
from collective.core.unix_sockets import socket_address
from collective.core.versions import CONTROL
from collective.identity import TrustStore
from collective.net.decoding import decoded
from collective.net.methods import RPC, Caller, CallerKind, Handler, check_caller
from collective.net.rpc.calls import ERROR_KEY, MESSAGE_LIMIT_BYTES, OPTIONS, VERSIONS_KEY
from collective.net.rpc.gate import Gate
from collective.net.rpc.quiet_threads import SERVER_SLACK_SECONDS, quiet_threads, settle_clock
from collective.wire import control_pb2

CALLS_AT_ONCE = 2048  # of all; each member has a limit of its own (`gate`)
REQUEST_BYTES = 4 * MIB  # what is larger has the lists of all chunks of a file, 35 MB for 4 TB:
LARGE_REQUEST_BYTES = 48 * MIB
LARGE_REQUESTS = frozenset(
    {"/collective.v1.Federation/CompleteCopy", "/collective.v1.Federation/Submit", "/collective.v1.Control/Commit"}
)
FIRST_VERSIONS = "1-1"  # assumed for a caller that sends none


def contract_methods() -> dict[str, MethodDescriptor]:
    """Every method of control.proto by its full name."""
    return {
        f"/{service.full_name}/{method.name}": method
        for service in control_pb2.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }


class RpcServer:
    """Answers over the home's socket, and over connections of other components; `take` is given those.

    `handlers` by the methods' short names; `net/methods` says who may call them.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        trust: TrustStore,
        clock: Clock,
        observer: Observer = SILENT,
    ) -> None:
        self._handlers = handlers
        self._trust = trust
        self._gate = Gate(trust, clock, observer)
        self.take = self._gate.take
        self._clock = clock
        self._observer = observer
        self._servers: list[grpc.aio.Server] = []
        self._addresses = contextlib.ExitStack()  # gRPC removes a socket by its address when it stops
        self.answered: Counter[tuple[str, str]] = Counter()  # (method, "ok" or the kind of the error) -> calls
        if different := handlers.keys() ^ {method.name for method in contract_methods().values()}:
            raise Misconfigured(f"the contract and what is answered differ in {sorted(different)}")

    async def start(self) -> None:
        """Be ready for connections that `take` brings. Raises: Misconfigured."""
        await settle_clock()
        await self._gate.open(partial(self._serve, local=False))

    async def start_unix(self, path: Path) -> None:
        """Listen on the home's Unix socket, 0600. Raises: Misconfigured."""
        path.unlink(missing_ok=True)
        await self._serve(path, local=True)

    async def stop(self, grace_seconds: float) -> None:
        """Accept no more calls, give pending ones a moment, end."""
        await asyncio.gather(*(server.stop(grace_seconds) for server in self._servers))
        self._servers.clear()
        self._addresses.close()
        await self._gate.close()

    async def _serve(self, path: Path, *, local: bool) -> None:
        most_bytes = MESSAGE_LIMIT_BYTES if local else LARGE_REQUEST_BYTES  # refused before it is read
        options = (*OPTIONS, ("grpc.max_receive_message_length", most_bytes))
        with quiet_threads(SERVER_SLACK_SECONDS):
            server = grpc.aio.server(options=options, maximum_concurrent_rpcs=CALLS_AT_ONCE)
        for service in control_pb2.DESCRIPTOR.services_by_name.values():
            handlers = {method.name: self._handler(method, local=local) for method in service.methods}
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.full_name, handlers)])
        before = os.umask(0o077)  # for the socket; a folder that another thread makes meanwhile must stay usable
        try:
            server.add_insecure_port(f"unix:{self._addresses.enter_context(socket_address(path))}")
            path.chmod(0o600)
        except (OSError, RuntimeError) as error:
            raise Misconfigured(f"the socket {path} cannot be made", "is its folder there and writable?") from error
        finally:
            os.umask(before)
        await server.start()
        self._servers.append(server)

    def _handler(self, method: MethodDescriptor, *, local: bool) -> grpc.RpcMethodHandler[Any, Any]:
        name = f"/{method.containing_service.full_name}/{method.name}"
        request_type, handler = message_factory.GetMessageClass(method.input_type), self._handlers[method.name]
        callers = RPC[name.removeprefix("/collective.v1.")].callers

        def request_in(message: bytes) -> Message:
            if not local and len(message) > REQUEST_BYTES and name not in LARGE_REQUESTS:
                raise Full(f"a request of {len(message)} bytes", f"this call takes up to {REQUEST_BYTES}")
            return decoded(request_type, message, "the call")

        async def unary(message: bytes, context: grpc.aio.ServicerContext[Any, Any]) -> bytes:
            caller = Caller(None)
            try:
                caller = self._caller(name, callers, context, local=local)
                answer: Message = await handler(caller, request_in(message))
            except Exception as error:
                await self._fail(name, context, caller, error)
                raise
            finally:
                message = b""  # `_abort` says why
            self._count(name, "ok")
            return answer.SerializeToString()

        async def stream(message: bytes, context: grpc.aio.ServicerContext[Any, Any]) -> AsyncIterator[bytes]:
            caller = Caller(None)
            try:
                caller = self._caller(name, callers, context, local=local)
                async with contextlib.aclosing(handler(caller, request_in(message))) as answers:
                    async for answer in answers:
                        if not local:
                            self._caller(name, callers, context, local=False)
                        yield answer.SerializeToString()
                self._count(name, "ok")
            except Exception as error:
                await self._fail(name, context, caller, error)
            finally:
                message = b""

        if method.server_streaming:
            return grpc.unary_stream_rpc_method_handler(stream)
        return grpc.unary_unary_rpc_method_handler(unary)

    def _count(self, name: str, code: str) -> None:
        self.answered[name.rpartition("/")[2], code.lower()] += 1

    def _caller(
        self, name: str, callers: CallerKind, context: grpc.aio.ServicerContext[Any, Any], *, local: bool
    ) -> Caller:
        """Authenticate and authorise the caller. Raises: Refused with the reason."""
        said = {key: value for key, value in context.invocation_metadata() or () if key == VERSIONS_KEY}
        CONTROL.check_written(str(said.get(VERSIONS_KEY, FIRST_VERSIONS)))
        if local:
            if not callers & CallerKind.SOCKET:
                raise Refused(f"{name} is not answered on the local socket")
            return Caller(None)
        found = self._gate.caller(context.peer())
        if found is None:
            raise Refused("the caller has left")
        identity = self._trust.verify(*found.chain, now=self._clock.wall())
        check_caller(identity, self._trust.own_domain, callers)
        return Caller(identity, found.address)

    async def _fail(
        self, name: str, context: grpc.aio.ServicerContext[Any, Any], caller: Caller, error: Exception
    ) -> None:
        """Count the error and send it to the caller; an unexpected one is logged, and its text is not sent."""
        is_other = caller.identity is not None and caller.identity.member_domain != self._trust.own_domain
        if isinstance(error, CollectiveError):
            self._count(name, type(error).__name__)
            await _abort(context, error, outside=is_other)
        elif not isinstance(error, grpc.aio.AbortError):
            self._count(name, "internal")
            self._observer.error("rpc.handler_failed", method=name, error=f"{type(error).__name__}: {error}")
            await _abort(context, unexpected_error(error), outside=is_other)


async def _abort(context: grpc.aio.ServicerContext[Any, Any], error: CollectiveError, *, outside: bool) -> None:
    """The error's kind, message and hint, for the caller to raise again; `outside`: another member.

    The library keeps an aborted call in a reference cycle with the frames of its traceback until the garbage collector
    finds it, which may be hundreds of calls later. So none of them may hold the request, which has up to 48 MiB.
    """
    raised: BaseException | None = error
    while raised is not None:
        raised.__traceback__, raised = None, raised.__context__
    error = error.for_others() if outside else error
    parts = [kind_name(error), error.message[:2000], error.hint[:500]]
    codes = {code.value[0]: code for code in grpc.StatusCode}
    await context.abort(
        codes[codes_of(error).grpc_status],
        error.message[:500].encode("ascii", "replace").decode(),
        trailing_metadata=((ERROR_KEY, "\0".join(parts).encode(errors="replace")),),
    )
