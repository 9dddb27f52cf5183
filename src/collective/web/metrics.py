"""`/metrics` for Prometheus: the figures of the report, in base units.

Labels name members, nodes, DataStores, methods and kinds of paths; never files. Every user of the machine can ask on
loopback, so only requests with the dashboard's token get the names. Others get a stable pseudonym for each, so that
rules that compare labels still work.
"""

import asyncio
import hmac
import secrets
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

from aiohttp import web
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from collective.core.unsent_count import LISTED_CHANGES
from collective.net.paths.choice import PathView
from collective.net.paths.connector import indirect_kind
from collective.transfer.peers.answer_times import BOUNDS_SECONDS, PathTimes
from collective.web.dashboard.access import brings_token
from collective.web.sources import Report, StatusSources

AnswerTimes = Mapping[tuple[str, str], PathTimes]
Paths = Sequence[tuple[str, PathView]]
Rows = Iterable[tuple[Sequence[str], object]]  # the labels' values, and the value
# their values are no names
PLAIN_LABELS = {"kind", "severity", "certificate", "state", "path", "copies", "method", "code", "le"}
WORD_DIGITS = 10  # of a pseudonym: among a thousand names, two collide in one of a million homes
HEALTH_STATES = ("HEALTH_OK", "HEALTH_WARN", "HEALTH_ERR")


@dataclass(frozen=True)
class _Scrape(Collector):
    """The metrics of one response, without those that other parts of the process register. `hide_with`: the key for the
    pseudonyms; b"" shows the names."""

    metrics: Iterable[Metric]
    hide_with: bytes

    def collect(self) -> Iterable[Metric]:
        for family in self.metrics:
            if self.hide_with:
                family.samples = [sample._replace(labels=self._hidden(sample.labels)) for sample in family.samples]
            yield family

    def _hidden(self, labels: Mapping[str, str]) -> dict[str, str]:
        return {
            label: value if not value or label in PLAIN_LABELS else word_for(value, self.hide_with)
            for label, value in labels.items()
        }


def word_for(name: str, key: bytes) -> str:
    """The pseudonym of a name. The secret `key` prevents guessing the name by trying likely ones."""
    return hmac.digest(key, name.encode(errors="replace"), "sha256").hex()[:WORD_DIGITS]


def add_metrics(application: web.Application, sources: StatusSources) -> None:
    """`/metrics`, in the format that the visitor asks for."""
    key_without_token = secrets.token_bytes()

    async def metrics(request: web.Request) -> web.Response:
        token = sources.token()
        hide_with = b"" if brings_token(request, token) else token.encode() or key_without_token
        found = families(await sources.report(), sources.answer_times(), list(sources.paths()), sources.calls())
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        body = await asyncio.to_thread(encode, _Scrape(found, hide_with))
        return web.Response(body=body, headers={"Content-Type": content_type})

    application.router.add_get("/metrics", metrics)


def families(
    report: Report, times: AnswerTimes, paths: Paths, calls: Mapping[tuple[str, str], int]
) -> Iterator[Metric]:
    """Every metric there is, also without a value: names can be checked against alert rules."""
    yield from _home(report)
    yield from _nodes(report)
    yield from _members(report)
    yield _answer_times(times)
    yield from _paths(paths)
    yield _counter("calls", "Calls answered, by their result", ("method", "code"), calls.items())
    yield from _stores(report)


def _fill[Family: (GaugeMetricFamily, CounterMetricFamily)](family: Family, rows: Rows) -> Family:
    """One value for each set of labels: two of the same would make Prometheus refuse the whole answer."""
    for labels, value in {tuple(labels): value for labels, value in rows}.items():
        if isinstance(value, int | float):  # None: not known now
            family.add_metric([label.encode(errors="backslashreplace").decode() for label in labels], float(value))
    return family


def _gauge(name: str, text: str, labels: Sequence[str], rows: Rows) -> Metric:
    return _fill(GaugeMetricFamily(f"collective_{name}", text, labels=labels), rows)


def _counter(name: str, text: str, labels: Sequence[str], rows: Rows) -> Metric:
    return _fill(CounterMetricFamily(f"collective_{name}", text, labels=labels), rows)


def _home(report: Report) -> Iterator[Metric]:
    yield _gauge(
        "health", "0 healthy, 1 with warnings, 2 with errors", (), [((), HEALTH_STATES.index(report["health"]))]
    )
    yield _gauge(
        "problem",
        "1 for each problem that status lists",
        ("kind", "subject", "severity"),
        [((one["kind"], one["subject"], one["severity"]), 1) for one in report["findings"]],
    )
    yield _gauge(
        "copies_being_checked",
        "Copies that are being compared with this home's disks since its start",
        (),
        [((), report.get("copies_being_checked"))],
    )
    yield _gauge(
        "certificate_end_timestamp_seconds",
        "When a certificate of this home ends",
        ("certificate",),
        [((name,), end) for name, end in report["certificates"].items()],
    )
    yield _counter(
        "relayed_bytes", "Passed on between other homes and this home's nodes", (), [((), report["relayed_bytes"])]
    )
    waiting: Counter[tuple[str, str]] = Counter()
    for row in report["pending"]:  # each mount has a row of its own
        waiting[row["owner"], row["state"]] += row["changes"]
    meaning = f"Changes of this home that are not settled; unsent ones count up to {LISTED_CHANGES} for each mount"
    yield _gauge("pending_changes", meaning, ("owner", "state"), waiting.items())


def _nodes(report: Report) -> Iterator[Metric]:
    nodes = report["nodes"]

    def rows(key: str) -> Rows:
        return [((node["address"],), node.get(key)) for node in nodes]

    yield _gauge("node_up", "1 while the storage node answers", ("node",), rows("answers"))
    yield _gauge("node_capacity_bytes", "What the storage node may hold", ("node",), rows("capacity_bytes"))
    yield _gauge("node_used_bytes", "What it holds", ("node",), rows("used_bytes"))
    yield _gauge("node_free_bytes", "Its free space", ("node",), rows("free_bytes"))
    yield _gauge("node_chunks", "Chunks that it holds", ("node",), rows("chunks"))
    yield _gauge("node_broken_chunks", "Chunks that its disk returned broken", ("node",), rows("quarantined"))
    yield _counter("node_disk_errors", "What its disk did not let be written or read", ("node",), rows("disk_errors"))
    yield _counter("node_served_bytes", "Sent to readers since the node started", ("node",), rows("served_bytes"))
    yield _counter("node_received_bytes", "Stored since the node started", ("node",), rows("received_bytes"))


def _members(report: Report) -> Iterator[Metric]:
    peers = [peer for peer in report["peers"] if peer["state"] != "invited"]

    def rows(key: str) -> Rows:
        return [((peer["member"],), peer.get(key)) for peer in peers]

    yield _gauge("member_up", "1 while the member's home answers", ("member",), rows("connected"))
    yield _gauge("member_heard_seconds", "How long ago it was last heard", ("member",), rows("heard_seconds_ago"))
    yield _gauge("member_entries_behind", "Changes that it does not have yet", ("member",), rows("entries_behind"))
    # a member that lacks nothing has a value too: the end of a transfer shows as 0
    left = {row["member"]: row for row in report["transfers"]}

    def missing(key: str) -> Rows:
        return [((peer["member"],), left.get(peer["member"], {}).get(key, 0)) for peer in peers]

    yield _gauge(
        "transfer_left_files", "Files that the member still has to get a copy of", ("member",), missing("files")
    )
    yield _gauge("transfer_left_bytes", "Their size", ("member",), missing("left_bytes"))


def _answer_times(times: AnswerTimes) -> Metric:
    family = HistogramMetricFamily(
        "collective_member_answer_seconds", "How long members take to answer a short message", labels=("member", "path")
    )
    for (member, path), found in sorted(times.items()):
        counts = list(accumulate(found.counts))
        bounds = [*map(str, BOUNDS_SECONDS), "+Inf"]
        family.add_metric((member, path), list(zip(bounds, counts, strict=True)), found.total_seconds)
    return family


def _paths(paths: Paths) -> Iterator[Metric]:
    """All known paths to other members. A connection that another home helps with is listed only while in use."""
    labels = ("member", "path", "endpoint")
    shown = [(member, view) for member, view in paths if view.in_use or not indirect_kind(view.path.place)]
    rows = [((member, view.path.kind, view.path.place), view) for member, view in shown]
    yield _gauge(
        "member_path_up",
        "1 when this way to the member answered last time",
        labels,
        [(names, view.answers) for names, view in rows],
    )
    yield _gauge("member_path_in_use", "1 for the way in use", labels, [(names, view.in_use) for names, view in rows])
    yield _gauge(
        "member_path_latency_seconds",
        "How long a short message and its answer take this way",
        labels,
        [(names, view.latency_seconds if view.answers else None) for names, view in rows],
    )


def _stores(report: Report) -> Iterator[Metric]:
    stores = report["datastores"]
    labels = ("datastore", "owner")

    def rows(key: str) -> Rows:
        return [((store["path"], store["owner"]), store.get(key)) for store in stores]

    def spread(key: str) -> Rows:
        return [
            ((store["path"], store["owner"], name), count)
            for store in stores
            for name, count in store.get(key, {}).items()
        ]

    yield _gauge("datastore_available", "1 while all of its files can be read", labels, rows("available"))
    yield _gauge(
        "datastore_availability_ratio", "Share of 30 days in which they could", labels, rows("availability_30_days")
    )
    yield _gauge("datastore_watched_seconds", "How much of the 30 days was measured", labels, rows("watched_seconds"))
    own = [((store["path"], store["owner"]), report["address"].endswith(f"@{store['owner']}")) for store in stores]
    yield _gauge("datastore_own", "1 if this home owns it", labels, own)
    yield _gauge("datastore_files", "Files in the DataStore", labels, rows("files"))
    yield _gauge("datastore_size_bytes", "Their size, each counted once", labels, rows("size_bytes"))
    yield _gauge("datastore_replicas_wanted", "Copies asked for", labels, rows("replicas"))
    yield _gauge("datastore_files_below_target", "Files with fewer copies", labels, rows("below_target"))
    yield _gauge(
        "datastore_files_by_copies", "Files that have so many copies", (*labels, "copies"), spread("files_by_copies")
    )
    yield _gauge("datastore_copies", "Versions that a member holds", (*labels, "member"), spread("copies_by_member"))
    yield _gauge("datastore_files_unreadable", "Files with no readable copy now", labels, rows("unreadable_now"))
    yield _counter("datastore_opened_files", "Files opened here", (*labels, "member"), spread("opened_by_member"))
    yield _gauge(
        "backup_newest_timestamp_seconds",
        "When the newest change was made that has all its copies",
        labels,
        rows("backup_at"),
    )
    dated = [store for store in stores if store.get("readable", True)]  # a home without the key sees no dates
    within = [((store["path"], store["owner"]), store.get("backup_within_seconds")) for store in dated]
    yield _gauge("backup_within_seconds", "How old that may be", labels, within)
