"""Changes by path that people ask for: remove, move, make a folder, copy, in every DataStore that they may write to.

Each function plans one request (catalog/requests/planner). What is not possible in the tree as this home sees it is a
Conflict, and nothing is planned. Changes of whole folders take several steps: others change the catalogue in between,
and a step that no longer fits when it is committed is not done.
"""

import stat
from collections.abc import Iterator

from collective.catalog.models import Node
from collective.catalog.requests.planner import PAGE_NAMES, Planner, locate, shown_path
from collective.catalog.state.kept_files import KeptFiles, is_housekeeping, refusal
from collective.catalog.tree.namespace import NUMBER_MASK, located
from collective.core.errors import Conflict, NotFound, Refused
from collective.core.printable import quote
from collective.core.spool import Spool
from collective.wire import control_pb2, feed_pb2


def plan_remove(plan: Planner, names: list[bytes], request: control_pb2.RemovePath) -> Iterator[None]:
    """Unlink a file, or a folder with everything below when `recursive`. Raises: Conflict, NotFound, Refused."""
    shown = shown_path(request.path)
    if not names:
        top = plan.tree.shown_path(plan.store)  # the bare path may be another member's DataStore
        raise Refused(f"{shown_path(top)} is a DataStore", f"delete it with: collective datastore delete {quote(top)}")
    parent, existing = plan.existing(request.path, names)
    if existing.is_directory and not request.recursive and plan.tree.list(existing.ino, b"", 1):
        raise Conflict(f"{shown} is not empty", "remove it with rm -r")
    if plan.store.limits.append_only and existing.link_count == 1 and plan.tree.has_queued_content(existing.ino):
        _refuse_unless_housekeeping(plan, parent, names[-1])  # `check_removals` judges by the entries alone
    yield from remove_tree(plan, parent, names[-1], existing)


def _refuse_unless_housekeeping(plan: Planner, parent: int, name: bytes) -> None:
    def has(folder_ino: int, marker: bytes) -> bool:
        return plan.child(folder_ino & NUMBER_MASK, marker) is not None

    if not is_housekeeping((located(plan.store, parent), name), plan.tree.place_of, has):
        raise Refused(refusal(plan.store))


def remove_tree(plan: Planner, top_parent: int, top_name: bytes, top: Node) -> Iterator[None]:
    """Unlink a name and everything below it. Raises: Conflict, Refused."""
    found = Spool(plan.changes.folder, [(top_parent, top_name, top.number)])
    folders = [top] if top.is_directory else []
    kept = KeptFiles(plan.writer.reader, plan.store, plan.now) if plan.store.limits.append_only else None
    while folders:
        folder = folders.pop()
        for page in plan.pages(folder):
            if kept is not None and any(
                plan.tree.has_queued_content(child.ino) or kept.is_kept(child.number) for _, child in page
            ):
                raise Refused(refusal(plan.store))  # before a half of it is gone
            found.extend((folder.number, name, child.number) for name, child in page)
            folders += [child for _, child in page if child.is_directory]
            yield
    for parent, name, number in reversed(found):  # what lies in a folder goes before it
        plan.unlink(feed_pb2.Unlink(parent=parent, name=name, inode=number))
        if len(plan.changes) % PAGE_NAMES == 0:
            yield


def _both_ends(
    plan: Planner, names: list[bytes], request: control_pb2.MovePath | control_pb2.CopyPath
) -> tuple[int, Node, list[bytes]]:
    """(parent of the source, source, names of the destination)."""
    target, to_names = locate(plan.writer, request.destination, request.owner)
    if target.feed_id != plan.store.feed_id:
        then = "" if isinstance(request, control_pb2.CopyPath) else ", then remove the source"
        raise Refused("source and destination lie in different DataStores", f"fetch it and put it there{then}")
    if not names:
        raise Refused(f"{shown_path(request.source)} is a DataStore and stays where it is")
    parent, source = plan.existing(request.source, names)
    if request.destination.endswith(b"/") and not source.is_directory:
        plan.directory(to_names, make=False)  # as in POSIX, a file does not take the name of a folder
    return parent, source, to_names


def _taken(plan: Planner, existing: Node) -> Conflict:
    """What stands in the way, at the destination or in the folder there."""
    place = plan.tree.path_of(plan.store, existing.number)
    return Conflict(f"{shown_path(place)} is there already", "remove it first")


def plan_move(plan: Planner, names: list[bytes], request: control_pb2.MovePath) -> None:
    """Rename within one DataStore; into an existing folder keeps the name. Raises: Conflict, NotFound, Refused."""
    parent, moved, to_names = _both_ends(plan, names, request)
    to_parent, to_name, replaced = plan.destination(to_names, names[-1])
    if replaced is not None and (replaced.is_directory or moved.is_directory):
        raise _taken(plan, replaced)
    if replaced is not None and replaced.number == moved.number and (to_parent, to_name) != (parent, names[-1]):
        # a rename would leave both names
        raise Conflict("source and destination are one file", "remove the source with rm")
    plan.not_inside(moved, to_parent)
    plan.rename(moved.number, (parent, names[-1]), (to_parent, to_name), replaced)


def plan_directory(plan: Planner, names: list[bytes], request: control_pb2.MakeDirectory) -> None:
    """Make a folder; with `parents` those on the way too, and one that is there is fine. Raises: Conflict, NotFound."""
    if not request.parents:
        try:
            parent = plan.directory(names[:-1], make=False)
        except NotFound as error:
            raise NotFound(error.message, error.hint or "make it too with mkdir -p") from error
        if not names or plan.child(parent, names[-1]) is not None:
            raise Conflict(f"{shown_path(request.path)} is there already")
    plan.directory(names, make=True)


def plan_copy(plan: Planner, names: list[bytes], request: control_pb2.CopyPath) -> Iterator[None]:
    """Copy within one DataStore: names and attributes are new, contents are shared; no byte is moved.

    Raises: Conflict, NotFound, Refused, Unreachable (no numbers).
    """
    _, source, to_names = _both_ends(plan, names, request)
    to_parent, to_name, existing = plan.destination(to_names, names[-1])
    if request.resume and to_names:
        to_parent, to_name = plan.directory(to_names[:-1], make=False), to_names[-1]
        existing = plan.child(to_parent, to_name)
    if source.is_directory and not (request.recursive or request.resume):
        raise Refused(f"{shown_path(request.source)} is a folder", "copy it with cp -r")
    plan.not_inside(source, to_parent)
    folders: list[tuple[Node, int, bool]] = []  # with its copy, and whether that was there before

    def copy(node: Node, parent: int, name: bytes, there: Node | None) -> None:
        if there is not None:
            plan.same_store(name, there)
            if there.is_directory != node.is_directory:
                raise _taken(plan, there)
        number = copy_node(plan, node, parent, name) if there is None else there.number
        if node.is_directory:
            folders.append((node, number, there is not None))

    if existing is not None and existing.number == source.number:
        raise Conflict("source and destination are one file", "choose another name")
    if existing is None or request.resume:
        copy(source, to_parent, to_name, existing)
        while folders:
            folder, parent, was_there = folders.pop()
            for page in plan.pages(folder):
                yield
                with plan.writer.database.change():
                    for name, child in page:
                        copy(child, parent, name, plan.child(parent, name) if was_there else None)
    elif stat.S_ISREG(existing.mode) and stat.S_ISREG(source.mode):
        plan.set_content(existing, plan.tree.content(source).to_content(), source.mtime_ns)
    else:
        raise _taken(plan, existing)


def copy_node(plan: Planner, node: Node, parent: int, name: bytes, content: feed_pb2.Content | None = None) -> int:
    """A node by itself, under a free name; the copy's number. `content`: what a file gets instead of its own."""
    more: dict[str, object] = {"uid": node.uid, "gid": node.gid, "mtime_nanoseconds": node.mtime_ns}
    if stat.S_ISREG(node.mode):
        more["content"] = content or plan.tree.content(node).to_content()
    if node.rdev:
        more["rdev"] = node.rdev
    if node.symlink_target is not None:
        more["symlink_target"] = node.symlink_target
    number = plan.create(parent, name, node.mode, **more)
    plan.copy_xattrs(node.ino, number)
    return number
