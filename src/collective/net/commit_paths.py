"""The paths that a CommitRequest concerns."""

import posixpath
from collections.abc import Sequence

from collective.wire import control_pb2


def flush_before(request: control_pb2.CommitRequest) -> control_pb2.FlushMountsRequest:
    """Covers what the change may read or write."""
    kind = request.WhichOneof("change") or ""
    change = getattr(request, kind)
    if files := files_of(request):
        return control_pb2.FlushMountsRequest(paths=[file.path for file in files], owner=change.owner, open_files=True)
    paths = [change.source if kind in ("move_path", "copy_path") else change.path, *getattr(change, "more_paths", ())]
    if destination := getattr(change, "destination", b""):  # it may be the folder that takes the source
        paths += [destination, posixpath.join(destination, posixpath.basename(paths[0]))]
    recursive = kind in ("remove_path", "check_removal", "restore_removed", "restore_at")
    return control_pb2.FlushMountsRequest(paths=paths, owner=change.owner, recursive=recursive)


def files_of(request: control_pb2.CommitRequest) -> Sequence[control_pb2.PutFile]:
    return [request.put_file] if request.HasField("put_file") else request.put_many.files
