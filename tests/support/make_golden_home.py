"""Makes two small homes as a release leaves them, for integration/test_golden_home.py, which says how to run this.

It runs in a checkout of that release, so it uses nothing of this one: only the command line, and `support.homes`.
"""

import hashlib
import json
import os
import random
import signal
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from support.homes import Federation, Home, wait_for

HOLE_BYTES = 8 << 20  # a chunk of zeros is stored as a hole
PENDING_NAMES = 12


def noise(name: str, size: int) -> bytes:
    """The same bytes for the same name, which no archive compresses."""
    return random.Random(name).randbytes(size)


def tell(home: Home, other: Home) -> None:
    """Write into a home's peer directory where another is, as its coordinator does when it has found it."""
    place = {"type": "lan", "grpc": f"{other.address}:{other.ports[0]}", "lane": f"{other.address}:{other.ports[1]}"}
    (home.path / "peers.json").write_text(json.dumps({f"{other.name}.media.collective": [place]}))


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class Maker:
    """Writes through the command line and a mount, and notes what has to be found later."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.federation = Federation(folder)
        self.mountpoint = folder / "mnt"
        self.files: dict[str, str] = {}
        self.versions: dict[str, list[str]] = {}
        self.pending: dict[str, str] = {}

    def put(self, home: Home, path: str, content: bytes) -> None:
        """Store a file; the one that was there is an old version from now on."""
        (self.folder / "file").write_bytes(content)
        home.ok("put", self.folder / "file", path)
        self.versions.setdefault(path, []).insert(0, digest(content))
        self.files[path] = digest(content)

    def make(self) -> dict[str, Any]:
        alice = self.federation.found("alice", storage="1GB", hidden=True)
        alice.ok("datastore", "create", "/media", "--replicas", "1")
        bob = self.federation.join("bob", storage="1GB", hidden=True)  # no feed names the ports of this day
        bob.ok("datastore", "create", "/photos", "--replicas", "2")
        tell(bob, alice)
        tell(alice, bob)
        alice.start()
        bob.start()
        self.federation.connected()
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        bob.ok("datastore", "grant", "/photos", "read,write", "alice@media.collective")

        for number in range(3):
            self.put(alice, "/media/diary.txt", b"day %d\n" % number)
            self.put(alice, "/media/films/film.mkv", noise(f"film {number}", 20_000 + number))
        self.put(alice, "/media/films/disk.img", bytes(HOLE_BYTES) + noise("disk", 5_000))
        self.put(alice, "/media/empty", b"")
        self.put(alice, "/media/gone.txt", b"removed, and still a version")
        alice.ok("rm", "/media/gone.txt")
        del self.files["/media/gone.txt"]
        self.put(bob, "/photos/lake.jpg", noise("lake", 30_000))

        def alice_has_the_photo() -> bool:
            files = bob.ok("ls", "-l", "/photos/lake.jpg", "--json").json["files"]
            return len(files[0]["holders"]) == 2

        wait_for(alice_has_the_photo, "alice to hold a copy of bob's photo")
        bob.ok("get", "/media/films/film.mkv", self.folder / "file")  # bob has alice's key
        self.mountpoint.mkdir()
        alice.ok("mount", self.mountpoint)
        self.write_by_mount(self.mountpoint / "media")
        self.leave_journal(alice, self.mountpoint / "media")
        bob.stop()
        return {
            "seconds": int(time.time()),
            "files": self.files,
            "versions": self.versions,
            "link": ["/media/latest", "films/film.mkv"],
            "pending": self.pending,
        }

    def write_by_mount(self, top: Path) -> None:
        """What only a mount writes: a link, a second name, attributes, strange names."""
        (top / "latest").symlink_to("films/film.mkv")
        os.link(top / "diary.txt", top / "films" / "diary too.txt")
        self.files["/media/films/diary too.txt"] = self.files["/media/diary.txt"]
        os.setxattr(top / "diary.txt", "user.mood", b"fine")
        name = "漢" * 83 + ".txt"
        (top / "deep" / "er" / "est").mkdir(parents=True)
        (top / "deep" / "er" / "est" / name).write_bytes(b"a long name")
        self.files[f"/media/deep/er/est/{name}"] = digest(b"a long name")
        os.sync()
        wait_for(lambda: not self.unsent(), "the mount's changes to be sent")

    def unsent(self) -> int:
        return sum(int(mount["pending"]) for mount in self.federation.homes["alice"].status()["mounts"])

    def leave_journal(self, alice: Home, top: Path) -> None:
        """Change things while the coordinator stands still, then kill the mount, and the coordinator."""
        assert alice.coordinator is not None
        (top / "new").mkdir()
        (top / "new" / "warm").write_bytes(b"the mount has this folder's lease")
        self.files["/media/new/warm"] = digest(b"the mount has this folder's lease")
        wait_for(lambda: not self.unsent(), "the folder to be sent")
        (row,) = (alice.path / "mounts").glob("*.json")
        os.kill(alice.coordinator.pid, signal.SIGSTOP)
        contents = {f"small {number}": b"%d" % number for number in range(PENDING_NAMES)}
        contents["large"] = noise("large", 40_000)
        for name, content in contents.items():
            with (top / "new" / name).open("wb") as file:
                file.write(content)
                os.fsync(file.fileno())
            self.pending[f"/media/new/{name}"] = digest(content)
        (top / "new" / "large").rename(top / "new" / "renamed")
        self.pending["/media/new/renamed"] = self.pending.pop("/media/new/large")
        os.kill(json.loads(row.read_text())["pid"], signal.SIGKILL)
        alice.kill()
        os.system(f"umount -l '{self.mountpoint}'")


def main(target: Path) -> None:
    """Leave homes.tar.xz and expected.json in `target`."""
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        maker = Maker(Path(folder))
        try:
            expected = maker.make()
        finally:
            maker.federation.close()
        (target / "expected.json").write_text(json.dumps(expected, indent=1, ensure_ascii=False) + "\n")
        with tarfile.open(target / "homes.tar.xz", "w:xz") as archive:
            for name in ("alice", "bob"):
                archive.add(Path(folder, name), name, filter=_kept)


def _kept(row: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Neither logs nor the sockets of that day."""
    return row if (row.isreg() or row.isdir()) and not row.name.endswith(".log") else None


if __name__ == "__main__":
    main(Path(sys.argv[1]))
