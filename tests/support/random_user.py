"""A user who changes a small tree at random, through a mount and with the commands of its home."""

import os
import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random
from typing import BinaryIO

from support.homes import Home

TOP = Path("/media/shared")
NAMES = "abcd"  # few, so that users meet
PADDING_BYTES = (0, 0, 3000, 20_000, 200_000)  # up to 4 KiB a content is inline
COMMAND_SHARE = 0.1
WEIGHTS = {"write": 4, "save": 2, "append": 3, "mkdir": 2, "move": 3, "remove": 2, "chmod": 1, "link": 1, "hold": 2}


class CommandFailed(Exception):
    """With what the command printed."""


def labels_in(content: bytes) -> set[bytes]:
    """Each write begins with a label of its own."""
    return set(re.findall(rb"<\w+ \d+>", content))


def snapshot(top: Path) -> dict[str, tuple[int, bytes]]:
    """Mode and content by path, also of names that only the kernel's cache still has."""
    listed = list(top.rglob("*"))
    cached = filter(Path.exists, (folder / name for folder in (top, *listed) for name in NAMES))
    return {
        str(path.relative_to(top)): (path.stat().st_mode, b"" if path.is_dir() else path.read_bytes())
        for path in {*listed, *cached}
    }


@dataclass
class User:
    """With a `model`, each change is made in that plain folder too.

    `saved` has the labels that were written and closed, `given_up` those that the user read and then overwrote or
    removed.
    """

    name: str
    home: Home
    mount: Path
    random: Random
    model: Path | None = None
    saved: set[bytes] = field(default_factory=set)
    given_up: set[bytes] = field(default_factory=set)
    _held: list[BinaryIO] = field(default_factory=list)  # one file, in each of `_tops`
    _numbers: Iterator[int] = field(default_factory=count)

    @property
    def top(self) -> Path:
        return self.mount / TOP.relative_to("/")

    @property
    def _tops(self) -> list[Path]:
        return [self.model, self.top] if self.model else [self.top]

    def log(self, *words: object) -> None:
        print(f"{time.time() % 3600:.3f} {self.name} {' '.join(map(str, words))}\n", end="")

    def step(self, kind: str = "") -> None:
        """Make one change, of any kind by default, if it is possible. Raises: OSError, CommandFailed."""
        seen, choose = self._tops[0], self.random.choice
        paths = sorted(path.relative_to(seen) for path in seen.rglob("*"))
        folders = [path for path in paths if (seen / path).is_dir()]
        files = [path for path in paths if path not in folders]
        target = choose([Path(), *folders]) / choose(NAMES)
        kind = kind or self.random.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        match kind:
            case "write" | "save" | "append" if target not in folders:
                self._write(kind, choose([target, choose(files or [target])]))
            case "mkdir" if target not in paths:
                self._do(f"mkdir {target}", lambda top: (top / target).mkdir(), "mkdir", TOP / target)
            case "move" if paths and target not in folders:
                self._move(choose(files if target in files else paths), target)
            case "remove" if paths:
                path = choose(paths)
                remove = shutil.rmtree if path in folders else os.unlink
                self._give_up(path)
                self._do(f"remove {path}", lambda top: remove(top / path), "rm", "-r", TOP / path)
            case "chmod" if files:
                path, mode = choose(files), choose([0o600, 0o644, 0o755])
                self._do(f"chmod {mode:o} {path}", lambda top: (top / path).chmod(mode))
            case "link" if files and target not in paths:
                path = choose(files)
                self._do(f"link {path} {target}", lambda top: os.link(top / path, top / target))
            case "hold" if files:
                self.close_held()
                self._hold(choose(files))

    def _do(self, what: str, change: Callable[[Path], object], *command: str | Path) -> None:
        """Make a change in the mount, or now and then with the command that does the same."""
        by_command = command and self.random.random() < COMMAND_SHARE
        self.log(what, "by command" if by_command else "")
        if self.model:
            change(self.model)
        if not by_command:
            change(self.top)
        elif (outcome := self.home.run(*command)).code:
            raise CommandFailed(outcome.err)

    def _content(self) -> tuple[bytes, bytes]:
        label = f"<{self.name} {next(self._numbers)}>".encode()
        return label, label + b"." * self.random.choice(PADDING_BYTES)

    def _give_up(self, path: Path) -> None:
        for one in () if self.model else (self.top / path, *(self.top / path).rglob("*")):
            with suppress(FileNotFoundError, IsADirectoryError):
                self.given_up |= labels_in(one.read_bytes())

    def _write(self, kind: str, path: Path) -> None:
        label, content = self._content()
        written = Path(f"{self.name}-{next(self._numbers)}.tmp") if kind == "save" else path

        def write(top: Path) -> None:
            with (top / written).open("ab" if kind == "append" else "wb") as file:
                file.write(content)
            if written != path:
                (top / written).rename(top / path)

        if kind != "append":
            self._give_up(path)
        (source := self.mount.with_suffix(".source")).write_bytes(content)
        put = ("put", source, TOP / path) if kind == "write" else ()
        old = (self.model / path if self.model and (self.model / path).exists() else source).stat()
        if old.st_nlink > 1 or old.st_mode != source.stat().st_mode:
            put = ()  # it would part the hard links, and set the mode
        if self.model and self._held and os.path.samestat(old, os.fstat(self._held[0].fileno())):
            put = ()  # what was written while the file is open would become a conflict copy
        self._do(f"{kind} {path} {label.decode()} {len(content)}", write, *put)
        self.saved.add(label)

    def _move(self, source: Path, target: Path) -> None:
        seen = self._tops[0]
        if target.is_relative_to(source) or ((seen / target).exists() and (seen / target).samefile(seen / source)):
            return
        self._give_up(target)
        command = "mv", TOP / source, TOP / target
        self._do(f"move {source} {target}", lambda top: (top / source).rename(top / target), *command)

    def _hold(self, path: Path) -> None:
        """Open a file until the next one is held. Writing now may make a conflict copy, which a model lacks."""
        self.log("hold", path)
        self._held = [(top / path).open("a+b", buffering=0) for top in self._tops]
        if not self.model and self.random.random() < 0.5:
            self._append_held()

    def _append_held(self) -> bytes:
        label, content = self._content()
        self.log("append to the held file", label.decode(), len(content))
        for file in self._held:
            file.write(content)
        return label

    def close_held(self) -> None:
        """Read the held file, append to it and close it."""
        try:
            contents = {os.pread(file.fileno(), 1 << 24, 0) for file in self._held}
            if self._held and os.fstat(self._held[0].fileno()).st_nlink:
                assert len(contents) == 1, [labels_in(content) for content in contents]
                list(map(Path.exists, self.top.rglob("*")))  # a refused removal is undone once the name is looked up
                label = self._append_held()
                if os.fstat(self._held[0].fileno()).st_nlink:  # a write makes the kernel ask the mount again
                    self.saved.add(label)
        finally:
            self.drop_held()

    def drop_held(self) -> None:
        while self._held:
            self._held.pop().close()
