"""Corrects what a process inherits from the program that starts it: encoding, signals, standard streams."""

import io
import os
import signal
import sys


def restart_in_utf8_mode() -> None:
    """Names in the library are bytes, and arguments are encoded as UTF-8. With PYTHONUTF8=0 Python decodes them by the
    locale, so a name would be stored with other bytes."""
    if sys.getfilesystemencoding() != "utf-8" and os.environ.get("PYTHONUTF8") != "1":
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONUTF8": "1"})


def reset_signals() -> None:
    """Call it before a thread starts. While SIGCHLD is ignored, `subprocess` reports every child as successful."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def repair_streams() -> None:
    """Make all three open, complete in their writes, and able to show any name."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed: the next file or socket would get its descriptor, and libuv aborts
            setattr(sys, name, os.fdopen(null := os.open(os.devnull, os.O_RDWR), mode, errors="backslashreplace"))
            os.set_inheritable(null, True)
    if isinstance(out := sys.stdout, io.TextIOWrapper) and out is sys.__stdout__ and isinstance(out.buffer, io.FileIO):
        # with PYTHONUNBUFFERED, Python drops the rest of a write that a signal or a full disk cuts short
        sys.stdout = os.fdopen(out.fileno(), "w", buffering=1, encoding=out.encoding, errors=out.errors, closefd=False)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.encoding.lower() != "utf-8":
            stream.reconfigure(errors="backslashreplace")  # names may have letters that this terminal cannot show
