"""Reports and access documents as a coordinator gives them to the dashboard."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from collective.core.observe import SILENT
from collective.web import StatusSources, listen_http

NOW = 1_800_000_000.0
TB = 10**12
NAMES = ("bob", "carol", "dave", "erin", "frank", "grace", "heidi", "ivan", "judy")


def store(path: str, owner: str = "alice", **more: Any) -> dict[str, Any]:
    return {
        "id": path.encode().hex(),
        "path": path,
        "owner": f"{owner}.media.collective",
        "strategy": "media",
        "replicas": 2,
        "readable": True,
        "files": 1234,
        "size_bytes": 3 * TB,
        "below_target": 0,
        "healthy": True,
        "being_checked": 0,
        "below_target_now": 0,
        "unreadable_now": 0,
        "available": True,
        "availability_30_days": 0.99987,
        "watched_seconds": 30 * 86400,
        "survives": "any one home except its owner's",
        "files_by_copies": {"2": 1234},
        "copies_by_member": {f"{name}.media.collective": 600 for name in ("alice", "bob", "carol")},
        "backup_at": None,
        "backup_within_seconds": None,
    } | more


def peer(name: str, **more: Any) -> dict[str, Any]:
    return {
        "member": f"{name}.media.collective",
        "state": "alive",
        "entries_behind": 0,
        "entries_ahead": 0,
        "connected": True,
        "caught_up": True,
        "endpoint": "lan:192.0.2.7:8001",
        "heard_seconds_ago": 2.0,
        "reason": "",
        "paths": [{"type": "direct", "median_ms": 14.2, "p99_ms": 31.0}],
    } | more


def node(name: str, **more: Any) -> dict[str, Any]:
    return {
        "address": f"{name}@alice.media.collective",
        "lane": [],
        "pledged_bytes": 20 * TB,
        "answers": True,
        "labels": {},
        "capacity_bytes": 20 * TB,
        "used_bytes": 11 * TB,
        "free_bytes": 9 * TB,
        "chunks": 1_400_000,
        "quarantined": 0,
        "served_bytes": 0,
        "received_bytes": 0,
        "storage_path": "/mnt/disk1/collective",
    } | more


def finding(severity: str, message: str, mend: str, kind: str = "") -> dict[str, Any]:
    return {"severity": severity, "message": message, "mend": mend, "kind": kind, "subject": ""}


def report(**more: Any) -> dict[str, Any]:
    """Ten homes, and all is well."""
    return {
        "health": "HEALTH_OK",
        "available": True,
        "healthy": True,
        "object_store_errors": False,
        "copies_being_checked": 0,
        "findings": [],
        "notes": [],
        "address": "coord@alice.media.collective",
        "federation": "media.collective",
        "nodes": [node("node-01"), node("node-02", storage_path="/mnt/disk2", used_bytes=4 * TB, free_bytes=16 * TB)],
        "peers": [peer(name) for name in NAMES],
        "datastores": [
            store("/media/movies"),
            store("/media/shows", files=18_400, size_bytes=9 * TB),
            store("/backups/photos", strategy="backup", replicas=3, backup_at=NOW - 10_800, files=48_211),
            store("/media/music", "bob", files=9120, size_bytes=TB // 2),
        ],
        "pledges": {
            "pledged_bytes": 20 * TB,
            "given_bytes": 7 * TB,
            "members": [{"member": f"{name}@media.collective", "used_bytes": 3 * TB} for name in NAMES],
        },
        "transfers": [],
        "relayed_bytes": 0,
        "http": "127.0.0.1:9090",
    } | more


def access(**more: Any) -> dict[str, Any]:
    return {
        "grants": [
            {"path": "/media/movies", "subject": "*@media.collective", "rights": ["read"], "until": None},
            {
                "path": "/backups/photos",
                "subject": "carol@media.collective",
                "rights": ["read", "write"],
                "until": NOW + 40 * 86400,
            },
        ],
        "invites": [
            {
                "id": "8c1f22ab",
                "state": "open",
                "expires": NOW + 86400 * 1.8,
                "for": "",
                "max_uses": 1,
                "guests": [],
                "gives": [{"path": "/media/movies", "rights": ["read"]}],
            },
            {
                "id": "03aa9c41",
                "state": "used up",
                "expires": NOW,
                "for": "judy.media.collective",
                "max_uses": 1,
                "guests": ["judy.media.collective"],
                "gives": [{"path": "/media/movies", "rights": ["read"]}],
            },
        ],
        "mounts": [{"directory": "/mnt/library", "pending": 0, "trouble": ""}],
        "copies": [
            {
                "domain": f"{name}.media.collective",
                "size_bytes": 3 * TB,
                "missing": 0,
                "missing_bytes": 0,
                "moved_bytes": 0,
            }
            for name in NAMES
        ],
    } | more


@dataclass
class Served:
    """A dashboard on a free port; change `report` and `access` to change what it shows."""

    report: dict[str, Any] = field(default_factory=report)
    access: dict[str, Any] = field(default_factory=access)
    token: str = "a-token-of-a-test"
    looks: int = 0

    def sources(self) -> StatusSources:
        async def look() -> dict[str, Any]:
            self.looks += 1
            return self.report

        async def look_at_access() -> dict[str, Any]:
            return self.access

        return StatusSources(look, lambda: "", lambda: self.token, look_at_access, lambda: NOW, dict, tuple, dict)

    @asynccontextmanager
    async def open(self) -> AsyncIterator[str]:
        """Serve it; its address."""
        async with listen_http("127.0.0.1:0", self.sources(), [], SILENT) as address:
            yield f"http://{address}"
