"""The event loop of every process: uvloop's, with name lookups of its own.

libuv runs two name lookups at a time, and uvloop's `sock_connect` queues there even with a numeric address. While a
name server is silent no connection would be made at all, and the loop would not close.
"""

import asyncio
import contextlib
import socket
import threading
from concurrent.futures import Future
from typing import Any

import uvloop


class EventLoop(uvloop.Loop):
    """No lookup waits for another."""

    def __init__(self) -> None:
        super().__init__()
        self._lookups: dict[tuple[Any, ...], Future[Any]] = {}  # under way, by their arguments

    async def getaddrinfo(
        self, host: Any, port: Any, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> Any:
        """Each name is looked up in a thread of its own, shared by all who ask meanwhile. Raises: OSError."""
        with contextlib.suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)
        question = (host, port, family, type, proto, flags)
        if (answer := self._lookups.get(question)) is None:
            answer = self._lookups[question] = Future()
            answer.set_running_or_notify_cancel()  # a caller that gives up does not cancel it for the others
            try:
                threading.Thread(target=self._look_up, args=(question,), name="lookup", daemon=True).start()
            except RuntimeError as error:
                del self._lookups[question]
                raise OSError(f"cannot look up {host}: {error}") from error
        return await asyncio.wrap_future(answer)

    def _look_up(self, question: tuple[Any, ...]) -> None:
        try:
            found = socket.getaddrinfo(*question)
        except Exception as error:
            self._lookups.pop(question).set_exception(error)
        else:
            self._lookups.pop(question).set_result(found)

    async def shutdown_default_executor(self, *arguments: Any) -> None:
        """It needs a further thread. Without one, the interpreter joins the executor's when it exits."""
        with contextlib.suppress(RuntimeError):
            await super().shutdown_default_executor(*arguments)
