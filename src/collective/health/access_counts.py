"""How often the files of each DataStore are opened here, and by whom."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from collective.net.methods import Caller, Handler
from collective.wire import control_pb2

OPENING = ("OpenVersion", "OpenVersions")


@dataclass
class AccessCounts:
    """`opened`: (store id, member domain) -> files since the start. A film that is watched counts every ten minutes."""

    opened: Counter[tuple[bytes, str]] = field(default_factory=Counter)

    def counted(self, handlers: Mapping[str, Handler], own_domain: str) -> Mapping[str, Handler]:
        """The same handlers, with each file noted that a program was allowed to open."""

        async def count(handler: Handler, caller: Caller, request: Any) -> Any:
            reply = await handler(caller, request)
            member = caller.identity.member_domain if caller.identity is not None else own_domain
            is_report = isinstance(request, control_pb2.OpenVersionsRequest)
            files = len(request.opened) if is_report else int(not request.is_prefetch)
            if files:
                self.opened[request.store_id, member] += files  # the handler has checked that both are real
            return reply

        return {name: partial(count, handler) if name in OPENING else handler for name, handler in handlers.items()}

    def by_member(self, store_id: bytes) -> dict[str, int]:
        """Of one DataStore."""
        return {member: count for (store, member), count in sorted(self.opened.items()) if store == store_id}
