"""`collective`: finds the command, turns errors into one message on stderr and an exit code."""

import errno
import os
import re
import shlex
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import click

from collective import __version__
from collective.cli.inherited import repair_streams, reset_signals, restart_in_utf8_mode
from collective.cli.lazy import LazyGroup
from collective.cli.printing import print_error, print_usage, say
from collective.core.disk_errors import THREADS_HINT, disk_error, failed_file
from collective.core.errors import CollectiveError, Misconfigured, NotFound, Refused, codes_of
from collective.core.late_imports import import_failure
from collective.core.pasted import option_words
lazy from collective.cli.arguments import note_older_coordinator, note_other_home
lazy from collective.cli.mounted_paths import hint_for_mounted  # no command that works waits for it
lazy from collective.daemon.commands.local_tree import storage_outside  # no command that works waits for it


@click.command(
    cls=LazyGroup,
    table={
        "federation": ("federation:federation", "found a federation, invite and remove members"),
        "coordinator": ("coordinator:coordinator", "run this home's coordinator, its server process"),
        "node": ("node:node", "run a storage node on another disk or machine, empty or remove one"),
        "layout": ("storage:layout", "show who holds how much, and what is on its way"),
        "datastore": ("datastore:datastore", "create DataStores (shared folders) and grant rights in them"),
        "pin": ("storage:pin", "keep a file or folder on this home's own disks"),
        "unpin": ("storage:unpin", "keep it no longer"),
        "warm": ("files:warm", "fetch a file or folder into the disk cache of mounts"),
        "put": ("files:put", "store a file or a folder in the library"),
        "get": ("files:get", "fetch a file or a folder from the library"),
        "ls": ("names:ls", "list files and folders"),
        "rm": ("names:rm", "remove files and folders"),
        "mv": ("copy_move:mv", "rename or move files and folders"),
        "cp": ("copy_move:cp", "copy within a DataStore, without transferring data"),
        "versions": ("versions:versions", "list the earlier versions of a file"),
        "restore": ("versions:restore", "bring an earlier version back"),
        "trash": ("trash:trash", "list removed files and folders, and bring them back"),
        "df": ("storage:df", "show what is used and free, here and at other homes"),
        "pending": ("versions:pending", "list changes that are not in the library yet, or were refused"),
        "mkdir": ("names:mkdir", "create a folder"),
        "mount": ("mounts:mount", "show the library as a folder of this machine"),
        "umount": ("mounts:umount", "unmount it"),
        "heir": ("mounts:recover_orphaned", ""),
        "mdns": ("mdns:mdns", ""),
        "status": ("status:status", "show what works, what does not, and the remedy"),
        "health": ("status:health", "check that everything is safe; the exit code says it too"),
        "enroll": ("enroll:enroll", "add another machine of your own to this home"),
        "recovery": ("recovery:recovery", "prepare for the loss of this home, or help a friend"),
        "recover": ("recovery:recover", "bring a lost home back on this machine"),
        "alerts": ("alerts:alerts", "test the messages that tell you of problems"),
        "logs": ("logs:logs", "show what this home's processes logged"),
        "audit": ("audit:audit", "show who changed what, and who opened which file"),
        "debug": ("debug:debug", "look into how files are stored"),
        "doctor": ("doctor:doctor", "check clock, disks, ports and peers, with remedies"),
        "ping": ("network:ping", "measure how fast another member's coordinator answers"),
        "dashboard": ("dashboard:dashboard", "print the link to the web page that shows this home"),
        "test": ("network:test", "put paths to a member out of use, and see what happens"),
        "completion": ("completion:completion", "complete commands and options with the Tab key"),
        "demo": ("demo.command:demo", "see it work: three homes on this machine, one is killed while a film plays"),
    },
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.option(
    "--home",
    type=click.Path(path_type=Path, readable=False),
    envvar="COLLECTIVE_HOME",
    help="Folder with this home's keys, database and data (default: /var/lib/collective for root, else"
    " ~/.local/share/collective).",
)
@click.version_option(__version__, prog_name="collective")
@click.pass_context
def collective(context: click.Context, home: Path | None) -> None:
    """Several homes, one library: store files, share them with friends, read them as a folder.

    `collective COMMAND --help` describes each command.
    """
    context.obj = home


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command and leave the process with its exit code."""
    if arguments is None:
        restart_in_utf8_mode()
        reset_signals()
    repair_streams()
    words = sys.argv[1:] if arguments is None else arguments
    output = sys.stdout  # click replaces it after a broken pipe
    try:
        collective.main(args=[*option_words(words)], prog_name="collective", standalone_mode=False)
    except click.ClickException as error:
        print_usage(error)
        _leave(error.exit_code)
    except KeyboardInterrupt, click.Abort:
        say("interrupted", err=True)
        _leave(130)
    except SystemExit:  # also after a broken pipe, which click catches; what was not written is still in the buffer
        try:
            output.flush()
        except BrokenPipeError:
            _discard_output()
        raise
    except BrokenPipeError:
        _discard_output()
        _leave(1)
    except Exception as error:
        if os.environ.get("COLLECTIVE_DEBUG") and not isinstance(error, CollectiveError):
            traceback.print_exc()
        print_error(explained := _explain(error, words))
        if isinstance(error, CollectiveError):
            with _context_of(words), suppress(CollectiveError, OSError):  # the error may be that there is no home
                note_older_coordinator("may be the cause")
        if any(word.partition("=")[0] == "--home" for word in words):
            with _context_of(words):
                note_other_home([explained.hint])
        if isinstance(error, OSError):
            _discard_output()
        _leave(codes_of(explained).exit_code)


def _context_of(words: Sequence[str]) -> click.Context:
    """The context of a command that has ended, for `current_folder`."""
    context = collective.make_context("collective", [*option_words(words)], resilient_parsing=True)
    context.obj, context.meta["foreign_home"] = context.params["home"], True  # that was said already
    return context


def _explain(error: Exception, words: Sequence[str]) -> CollectiveError:
    """What the person who typed `words` reads of an error."""
    if isinstance(error, NotFound):
        with _context_of(words):
            error.hint = hint_for_mounted(word for word in words if word.rstrip("/") in error.message) or error.hint
    if isinstance(error, CollectiveError):
        error.hint = _hint_for_foreign_files(error.__cause__) or error.hint
        return error
    if isinstance(error, OSError):  # a file that a person named, or where the output goes
        where = f": {path}" if (path := failed_file(error)) else ""
        if isinstance(error, FileNotFoundError) and not path and _is_current_folder_gone():
            return Refused("the current folder does not exist any more", "`cd` to another, and type the command again")
        hint = disk_error(error, "").hint if path and error.errno in (errno.EIO, errno.EROFS) else ""
        return Refused(f"{error.strerror or error}{where}", hint or _hint_for_foreign_files(error))
    if isinstance(error, RuntimeError) and "can't start new thread" in str(error):
        return Misconfigured("this machine allows no more threads", THREADS_HINT)
    if isinstance(error, UnicodeError):
        for word in filter(re.compile("[\udc80-\udcff]").search, words):  # how Python reads bytes that are no text
            hint = "type it in UTF-8; rename a folder that has such a name, or name a symbolic link to it"
            return Refused(f"{os.fsencode(word).decode(errors='backslashreplace')} is not UTF-8 text", hint)
    hint = "set COLLECTIVE_DEBUG=1 and run it again to see where; please report it"
    return import_failure(error) or CollectiveError(f"internal error: {type(error).__name__}: {error}", hint)


def _is_current_folder_gone() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return True
    return False


def _hint_for_foreign_files(error: BaseException | None) -> str:
    """The remedy where another user has made files in this user's home, or whose folder it is; else ""."""
    if isinstance(error, PermissionError) and (home := _own_home_around(error.filename)):
        real = Path(os.path.realpath(home))  # chown follows no link
        return (
            "files here, and in a --storage-path, may belong to another user, as after a command with sudo; to take"
            f" them: sudo chown -R {os.geteuid()} {shlex.join(map(str, [real, *storage_outside(real)]))}"
        )
    if isinstance(error, PermissionError) and isinstance(error.filename, str):
        for folder in Path(error.filename).absolute().parents:
            if os.path.isdir(folder) and not os.access(folder, os.X_OK) and folder.stat().st_uid != os.geteuid():
                return f"{folder} belongs to uid {folder.stat().st_uid}, and uid {os.geteuid()} may not enter it"
    return ""


def _own_home_around(file: object) -> str:
    """The home in which a file lies, where it belongs to this user; else ""."""
    if isinstance(file, str):
        for folder in Path(file).absolute().parents:
            if os.path.isdir(folder / "identity"):  # False also where this user may not look
                return str(folder) if folder.stat().st_uid == os.geteuid() else ""
    return ""


def _discard_output() -> None:
    """So that Python does not try again to write what could not be written."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _leave(code: int) -> None:
    sys.stdout.flush()
    raise SystemExit(code)


if __name__ == "__main__":
    main()
