"""Commands that are one call to their home: to its coordinator, or to the home itself while none runs."""

from __future__ import annotations

from google.protobuf.message import Message

from collective.cli.arguments import print_commit_notes
from collective.daemon.commands.control import LARGE_CHANGE_SECONDS, call_home, new_commit
from collective.daemon.coordinator_calls import CALL_TIMEOUT_SECONDS, Reply
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock, run
from collective.wire import control_pb2


def call(
    home: HomeFolder,
    request: Message,
    reply_type: type[Reply],
    timeout_seconds: float = CALL_TIMEOUT_SECONDS,
    *,
    need_running: bool = False,
) -> Reply:
    """The answer. Raises: as `open_control`, and what the home refuses."""
    return run(call_home(home, SystemClock(), request, reply_type, timeout_seconds, need_running=need_running))


def commit(home: HomeFolder, *, is_large: bool = False, **change: Message) -> control_pb2.CommitReply:
    """Make one change of names (a field of CommitRequest), and print what the person should know about it."""
    timeout_seconds = LARGE_CHANGE_SECONDS if is_large else CALL_TIMEOUT_SECONDS
    reply = call(home, new_commit(**change), control_pb2.CommitReply, timeout_seconds)
    print_commit_notes(reply)
    return reply
