"""GlusterFS as a peer of the benchmarks."""

import os
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from contenders import Mounted, make_certificates, spawn

from collective.cli.demo.homes import end_group, three_free_ports, wait_until


@dataclass
class Gluster:
    """One brick and one client of GlusterFS over TLS, each by a volume file of its own: no `glusterd`, nothing in the
    system's folders, and a network namespace in which nobody else listens."""

    source: Path
    folder: Path
    name: str = "glusterfs"
    port: int = field(default_factory=three_free_ports)
    server: subprocess.Popen[bytes] | None = None
    client: Mounted = field(init=False)

    def __post_init__(self) -> None:
        self.folder.mkdir(parents=True)
        self.client = Mounted(self.folder / "mount", self.folder / "client.log")

    def start(self) -> None:
        if os.geteuid() or shutil.which("glusterfsd") is None:
            raise SystemExit("glusterfs needs root, and `apt-get install -y glusterfs-client`")
        make_certificates(self.folder)
        tls = {
            "transport-type": "tcp",
            "transport.address-family": "inet",
            "transport.socket.ssl-enabled": "on",
            "transport.socket.ssl-own-cert": self.folder / "server.crt",
            "transport.socket.ssl-private-key": self.folder / "server.key",
            "transport.socket.ssl-ca-list": self.folder / "ca.crt",
        }
        listen = {"transport.socket.listen-port": self.port, "transport.socket.bind-address": "127.0.0.1"}
        self._write(
            "server.vol",
            ("posix", "storage/posix", {"directory": self.source}),
            ("locks", "features/locks", {}),
            ("brick", "performance/io-threads", {}),
            (
                "server",
                "protocol/server",
                {**tls, **listen, "auth.addr.brick.allow": "*", "auth.login.brick.ssl-allow": "*"},
            ),
        )
        remote = {"remote-host": "127.0.0.1", "remote-port": self.port, "remote-subvolume": "brick"}
        self._write(
            "client.vol",
            ("client", "protocol/client", {**tls, **remote}),
            ("read-ahead", "performance/read-ahead", {}),
            ("io-cache", "performance/io-cache", {}),
            ("open-behind", "performance/open-behind", {}),
            ("md-cache", "performance/md-cache", {}),
        )
        alone = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        words = ["glusterfsd", "-N", "-f", str(self.folder / "server.vol"), "-l", str(self.folder / "brick.log")]
        self.server = spawn([*alone, *words, "-p", str(self.folder / "brick.pid")], self.folder / "server.log")
        wait_until(lambda: f":{self.port:04X} " in self._sockets(), "the brick of glusterfs")

    def _sockets(self) -> str:
        """What listens in the server's namespace."""
        assert self.server is not None
        return Path(f"/proc/{self.server.pid}/net/tcp").read_text()

    def _write(self, name: str, *volumes: tuple[str, str, dict[str, object]]) -> None:
        """A volume file: each translator stands on the one before."""
        text, below = "", ""
        for volume, kind, options in volumes:
            lines = [f"type {kind}", *(f"option {key} {value}" for key, value in options.items())]
            lines += [f"subvolumes {below}"] if below else []
            text += "\n  ".join([f"volume {volume}", *lines]) + "\nend-volume\n"
            below = volume
        (self.folder / name).write_text(text)

    def mount(self) -> Path:
        assert self.server is not None
        inside = ["nsenter", f"--net=/proc/{self.server.pid}/ns/net"]
        words = ["glusterfs", "-N", "-f", str(self.folder / "client.vol"), "-l", str(self.folder / "mount.log")]
        return self.client.start([*inside, *words, str(self.client.directory)])

    def unmount(self) -> None:
        self.client.stop()

    def stop(self) -> None:
        self.client.stop()
        if self.server is not None:
            end_group(self.server)
            self.server = None

    def roots(self) -> dict[str, int]:
        return {"server": self.server.pid if self.server else 0, "client": self.client.pid}
