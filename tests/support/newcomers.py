"""People who type the manual's lines at machines of their own: a network namespace, a home folder, the programs."""

import os
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from support.homes import wait_for
from support.networks import Host

READY_SECONDS = 60.0


@dataclass
class Newcomer:
    """A person at a machine of their own, with the checkout's programs, a player and an empty folder."""

    host: Host
    folder: Path
    running: list[subprocess.Popen[str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        programs = self.folder / "bin"
        programs.mkdir(parents=True)
        for name, words in (("collective", f"{sys.executable} -m collective.cli.main"), ("mpv", "sha256sum")):
            (programs / name).write_text(f'#!/bin/sh\nexec {words} "$@"\n')
            (programs / name).chmod(0o755)
        self.environment = {
            "HOME": str(self.folder),
            "COLLECTIVE_HOME": str(self.folder / "home"),  # root's would be the same for both
            "PATH": f"{programs}:{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(sys.path),
        }

    def type(self, line: str) -> str:
        """What the command says; of one that goes on running, all until it is ready."""
        log = self.folder / f"{len(list(self.folder.iterdir()))}.log"
        with log.open("w") as out:
            process = subprocess.Popen(
                [*self.host.prefix, "bash", "-c", f"exec {line}" if "coordinator" in line else line],
                cwd=self.folder,
                env=self.environment,
                stdout=out,
                stderr=out,
                text=True,
                stdin=subprocess.DEVNULL,
            )
        if "coordinator" in line:
            self.running.append(process)
            wait_for(
                lambda: "\nready" in f"\n{log.read_text()}" or process.poll(), f"{line} to be ready", READY_SECONDS
            )
            assert process.poll() is None, log.read_text()
        else:
            assert process.wait(READY_SECONDS) == 0, f"{line}\n{log.read_text()}"
        return log.read_text()

    def leave(self) -> None:
        """Ctrl-C."""
        subprocess.run(["umount", "-l", self.folder / "library"], capture_output=True, check=False)
        for process in self.running:
            process.send_signal(signal.SIGINT)
            process.wait(30)
