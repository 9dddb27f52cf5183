"""What to say when a module cannot be imported.

Some large libraries are loaded when they are first needed, which may be weeks after a process started. By then an
upgrade may have replaced the files, and new modules do not fit those in memory. A child that the coordinator starts
after `git pull` may also find new source beside the libraries of the release before.
"""

import traceback

from collective.core.errors import CollectiveError

UPGRADE_HINT = (
    "after an upgrade, type `collective --version`, then restart the coordinator, nodes and mounts; if it stays,"
    " install the program again"
)


def import_failure(error: Exception) -> CollectiveError | None:
    """The error with its remedy; None unless an import raised it. An OSError has a remedy of its own."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    in_module = any(one.f_code.co_name == "<module>" and one.f_globals.get("__name__") != "__main__" for one in frames)
    if isinstance(error, OSError) or not (in_module or isinstance(error, ImportError | SyntaxError)):
        return None
    return CollectiveError(f"a part of the program cannot be loaded: {type(error).__name__}: {error}", UPGRADE_HINT)
