"""The processes of `support.fork_server`: the one that forks, those that it becomes, and what they start in turn.

A coordinator's node and the process of a mount are forked as well. They are children of the process that asked for
them, as the product wants it. A coordinator has threads, which no fork outlives, so a process that is forked before
them forks for it.
"""

import asyncio
import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, NoReturn

MESSAGE_BYTES = 200_000  # arguments and environment; the kernel takes no more in one message
FORKER = "forker"  # the name of the process that forks for a coordinator
PROGRAM = (sys.executable, "-m", "collective.cli.main")
CLONE_NEWNET = 0x40000000
PR_SET_CHILD_SUBREAPER = 36
SYS_PIDFD_OPEN = 434
ROOM = " " * 1000  # an argument of the first process, for those of the others


def pidfd_open(pid: int) -> int:
    """Conda's Python has none, nor have earlier releases, which run here too."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (SYS_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"pidfd_open of process {pid}")
    return descriptor


def ask(line: socket.socket, question: dict[str, object], descriptors: Sequence[int] = ()) -> int:
    """The new process's number, or how one ended."""
    socket.send_fds(line, [json.dumps(question).encode()], list(descriptors))
    answer = line.recv(100)
    assert answer, "the process that forks has ended"
    return int(answer)


def _serve(line: socket.socket, *, for_parent: bool = False) -> str:
    """Answer until the other side ends. Returns in a forked process alone, which is then as a fresh one would be, with
    the program that it shall run: "" for a command."""
    while True:
        message, descriptors, _, _ = socket.recv_fds(line, MESSAGE_BYTES, 3)
        if not message:
            os._exit(0)
        question = json.loads(message)
        if "ended" in question:
            line.send(str(os.waitstatus_to_exitcode(os.waitpid(question["ended"], 0)[1])).encode())
        elif pid := _fork_for_parent() if for_parent else os.fork():
            line.send(str(pid).encode())
            for descriptor in descriptors:
                os.close(descriptor)
        else:
            _become(question, descriptors)
            return str(question["program"])


def _fork_for_parent() -> int:
    """As `os.fork`, but the new process is a child of this one's parent, which takes orphans in."""
    reading, writing = os.pipe()
    if between := os.fork():
        os.close(writing)
        os.waitpid(between, 0)
        with os.fdopen(reading) as told:
            return int(told.read())
    between = pidfd_open(os.getpid())
    if pid := os.fork():
        os.write(writing, str(pid).encode())
        os._exit(0)
    ended = select.poll()
    ended.register(between, select.POLLIN)
    ended.poll()  # from then on this process has its new parent
    os.close(between)
    return 0


def _become(question: dict[str, Any], descriptors: list[int]) -> None:
    Path("/proc/self/comm").write_text("collective")
    if question["own_session"]:
        os.setsid()
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
    os.closerange(3, 1024)
    os.chdir(question["directory"])
    if question["network"]:
        namespace = os.open(question["network"], os.O_RDONLY)
        if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "setns", question["network"])
        os.close(namespace)
    os.environ.clear()
    os.environ.update(question["environment"])
    time.tzset()
    importlib.reload(sys.modules["collective.net"])  # it sets variables for gRPC
    _take_arguments(question["arguments"])


def _take_arguments(words: Sequence[str]) -> None:
    """Also for `ps`, which reads them where the kernel laid those of the first process."""
    sys.argv = ["collective", *words]
    first, last = map(int, Path("/proc/self/stat").read_text().split()[47:49])
    shown = os.fsencode("\0".join([*PROGRAM, *words]))[: last - first - 1]
    ctypes.memmove(first, shown.ljust(last - first, b"\0"), last - first)


def _run_program(program: str) -> None:
    sys.path[:0] = [str(Path(program).parent), str(Path(__file__).parents[1])]
    runpy.run_path(program, run_name="__main__")


def _run_command(program: str = "") -> NoReturn:
    if "coordinator" in sys.argv:
        _fork_children()
    elif "mount" in sys.argv:
        subprocess.Popen = _popen  # type: ignore[assignment, misc]
    code: object = 0
    try:
        if program:
            _run_program(program)
        else:
            sys.modules["collective.cli.main"].main()
    except SystemExit as error:
        code = error.code
    # What the interpreter does at its end, without taking all modules apart one by one
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    with contextlib.suppress(BrokenPipeError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code if isinstance(code, int) else 1 if code else 0)


_real_popen = subprocess.Popen


def _arguments_of(words: Sequence[str]) -> Sequence[str]:
    """What follows this program in a command line; nothing for another program. Earlier releases pass no -P."""
    plain = [word for word in words if word != "-P"]
    return plain[3:] if tuple(plain[:3]) == PROGRAM else ()


def _popen(words: Sequence[str], **settings: Any) -> subprocess.Popen[Any]:
    """`subprocess.Popen` in a process without threads: this program is forked there and then."""
    if not _arguments_of(words):
        return _real_popen(words, **settings)

    def run() -> None:
        kept = sorted(settings.get("pass_fds", ()))
        for after, before in zip([2, *kept], [*kept, 1024], strict=True):
            os.closerange(after + 1, before)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)
        _take_arguments(_arguments_of(words))
        _run_command()

    return _real_popen(words, preexec_fn=run, **settings)


class _Child:
    """What `asyncio.create_subprocess_exec` returns, as far as the coordinator uses it."""

    def __init__(self, pid: int, stdin: IO[bytes] | None) -> None:
        self.pid = pid
        self.stdin = stdin

    async def wait(self) -> int:
        ended = asyncio.Event()
        descriptor = pidfd_open(self.pid)
        asyncio.get_running_loop().add_reader(descriptor, ended.set)
        try:
            await ended.wait()
        finally:
            asyncio.get_running_loop().remove_reader(descriptor)
            os.close(descriptor)
        return os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])  # noqa: ASYNC222  it has ended

    def terminate(self) -> None:
        os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)


def _fork_children() -> None:
    """Have a coordinator's node and recovery processes forked by a process that begins now."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    line, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if not os.fork():
        line.close()
        Path("/proc/self/comm").write_text(FORKER)
        nothing = os.open(os.devnull, os.O_RDWR)
        for number in range(3):
            os.dup2(nothing, number)
        _serve(theirs, for_parent=True)
        _run_command()
    theirs.close()
    real = asyncio.create_subprocess_exec

    async def create(*words: str, stdin: int, stdout: Any, stderr: Any, **more: Any) -> Any:
        if not {"node", "heir"} & set(_arguments_of(words)) or more:
            return await real(*words, stdin=stdin, stdout=stdout, stderr=stderr, **more)
        reading, writing = os.pipe() if stdin == subprocess.PIPE else (os.open(os.devnull, os.O_RDONLY), -1)
        question = {
            "arguments": _arguments_of(words),
            "environment": dict(os.environ),
            "directory": os.getcwd(),
            "own_session": False,
            "network": "",
            "program": "",
        }
        with open(os.devnull, "wb") as null:  # noqa: ASYNC230
            output = null if stdout == subprocess.DEVNULL else stdout
            pid = ask(line, question, (reading, output.fileno(), stderr.fileno()))
        os.close(reading)
        return _Child(pid, os.fdopen(writing, "wb") if writing >= 0 else None)

    asyncio.create_subprocess_exec = create  # type: ignore[assignment]


def _load() -> None:
    """Everything that commands load, and nothing that a fork would break: no thread, no open file."""
    import collective

    for module in pkgutil.walk_packages(collective.__path__, "collective."):
        importlib.import_module(module.name)
    assert len(os.listdir("/proc/self/task")) == 1, "a module starts a thread when it is imported"
    gc.collect()
    gc.freeze()  # or the first collection of each process would copy all memory


if __name__ == "__main__":
    _load()
    _run_command(_serve(socket.socket(fileno=int(sys.argv[1]))))
