"""The status report of a catalogue, without a running coordinator."""

from types import SimpleNamespace
from typing import Any, cast

from support.catalogs import FEDERATION

from collective.catalog import Catalog
from collective.health.history import HealthHistory
from collective.health.report import StatusService
from collective.transfer.nodes.record import EmbeddedNode
from collective.wire import lane_pb2


def status_service(catalog: Catalog) -> StatusService:
    """Nothing but the catalogue has anything to report."""
    own = SimpleNamespace(
        address=f"coord@{catalog.own_domain}",
        member_domain=catalog.own_domain,
        federation_domain=FEDERATION,
    )
    nothing = cast(
        Any,
        SimpleNamespace(
            reasons={},
            pacer=SimpleNamespace(bwlimit=int),
            failing=dict,
            draining={},
            losses=SimpleNamespace(unchecked=dict),
            embedded=EmbeddedNode(),
            all=list,
            start_problems={},
            given_up=set(),
            problems=dict,
        ),
    )
    return StatusService(
        catalog=catalog,
        nodes=nothing,
        peers=dict,
        copies=nothing,
        chunk_repair=nothing,
        relayed_bytes=lambda: 0,
        pledge=lambda: 0,
        returning=cast(Any, SimpleNamespace(document=dict, findings=tuple)),
        loop=lane_pb2.LoopHolds,
        journals=tuple,
        http_address=str,
        history=HealthHistory(),
        sleepers=frozenset(),
        process_findings=tuple,
        answer_times=dict,
        started_at=catalog.writer.clock.monotonic(),
        opened_files={},
        outdated=dict,
        words_checked=lambda: None,
        credentials=cast(
            Any, SimpleNamespace(identity=own, ends=lambda: {"coordinator": catalog.writer.clock.wall() + 1e9})
        ),
    )
