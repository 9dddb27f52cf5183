"""Plans of `put`: one file, or many files, folders and links at once."""

import stat
from collections import defaultdict
from collections.abc import Sequence

from collective.catalog.commit.preconditions import expectation_of
from collective.catalog.models import Inline, Node
from collective.catalog.requests.planner import Planner, locate, shown_path
from collective.core.errors import Conflict, NotFound, Refused
from collective.wire import control_pb2, feed_pb2

NEW_FILE_MODE = 0o644


def plan_put_many(plan: Planner, names: list[bytes], request: control_pb2.PutMany) -> None:
    """Plan each file of the request. Those that already match are skipped, so a partly done request can be planned
    again. Raises: as `plan_put`, for the first that fails."""
    further: defaultdict[bytes, list[Node | None]] = defaultdict(list)
    for file in request.files:
        file.owner = request.owner
        if file.same_file:
            further[file.same_file].append(plan.tree.find(file.path, request.owner or None))
    contents = {file.path: file.content for file in request.files if file.HasField("content")}
    for file in request.files:
        plan_put(
            plan, _names_in(plan, file.path, request.owner), file, further[file.path], contents.get(file.same_file)
        )


def _names_in(plan: Planner, path: bytes, owner: str) -> list[bytes]:
    store, names = locate(plan.writer, path, owner)
    if store.feed_id != plan.store.feed_id:
        raise Refused(f"{shown_path(path)} lies in another DataStore", "put it by itself")
    return names


def plan_put(
    plan: Planner,
    names: list[bytes],
    request: control_pb2.PutFile,
    further: Sequence[Node | None] = (),
    linked: feed_pb2.Content | None = None,
) -> None:
    """Create a file or replace its content. `further`: what stands at the other names that the request gives it; hard
    links that are not among them keep the content that they have. `linked`: what it stores at `same_file`.

    Raises: Conflict, NotFound, Refused, Unreachable (no numbers).
    """
    kind = stat.S_IFMT(request.mode) or stat.S_IFREG
    if kind == stat.S_IFDIR:
        _put_folder(plan, names, request)
        return
    if not names:
        hint = f"to put it inside write {shown_path(request.path, request.owner)}/"
        raise Conflict(f"{shown_path(request.path)} is a DataStore, not a file", hint)
    parent, name = plan.directory(names[:-1], make=request.make_parents), names[-1]
    existing = plan.child(parent, name)
    if existing is not None and existing.is_directory:
        hint = f"to put it inside write {shown_path(request.path, request.owner)}/; else choose another name"
        raise Conflict(f"{shown_path(request.path)} is there and is not a file", hint)
    if request.same_file:
        _put_name(plan, parent, name, existing, request, linked)
        return
    is_shared = existing and existing.link_count > 1 + sum(node.ino == existing.ino for node in further if node)
    must_split = request.breaks_link and is_shared and existing and existing.number == request.expected_inode
    if existing is not None and not must_split and _is_as_asked(plan, existing, kind, request):
        return
    if kind == stat.S_IFREG:
        _check_expected(request, existing)
    if existing and plan.store.limits.append_only and not is_shared and _has_content(plan, existing, kind, request):
        _set_attributes_and_time(plan, existing, request)  # a new version would be refused
        return
    if existing is None or kind != stat.S_IFREG or not stat.S_ISREG(existing.mode) or is_shared:
        _create(plan, parent, name, kind, request, existing)
    else:
        if _may_be_stale(plan) or not _has_content_and_time(plan, existing, kind, request):
            if request.mode and (revoked := existing.mode & ~request.mode & (stat.S_IRGRP | stat.S_IROTH)):
                # first, so that private content is never readable, also as a conflict copy
                plan.add(set_attributes=feed_pb2.SetAttributes(inode=existing.number, mode=existing.mode & ~revoked))
            plan.set_content(existing, request.content, _mtime_ns(request))
            _add_layout(plan, request)
        needed = [] if _may_be_stale(plan) else [expectation_of(existing.number, request.content)]
        _set_attributes(plan, existing, request, *needed)  # after the content, to be refused or missed with it


def _check_quota(plan: Planner, request: control_pb2.PutFile) -> None:
    """A new inode that replaces a file needs quota for its full size, while `put` has checked only the growth.

    Raises: Refused. `put` then sends each file by itself, whereas the owner's refusal would end the run.
    """
    writer, store = plan.writer, plan.store
    if request.content.size_bytes and (store.limits.quota_bytes or store.limits.member_quotas):
        used = writer.files_by_member.of(writer.reader, store)
        left = writer.earlier_by_member.quota_left(writer.reader, store, used, writer.own_domain, plan.content_bytes)
        if left is not None and left.refuses(plan.content_bytes):
            raise Refused(f"no room for {shown_path(request.path)}: {left.message}")


def _may_be_stale(plan: Planner) -> bool:
    """Whether a file may be replaced or removed already, unknown to this home. Only a change of content is then kept as
    a conflict copy."""
    store, writer = plan.store, plan.writer
    return store.owner != writer.own_domain or writer.is_unverified(store.feed_id)


def _create(
    plan: Planner, parent: int, name: bytes, kind: int, request: control_pb2.PutFile, replaced: Node | None = None
) -> None:
    more: dict[str, object] = {"uid": request.uid, "gid": request.gid, "mtime_nanoseconds": _mtime_ns(request)}
    if kind == stat.S_IFREG:
        more["content"] = request.content
    elif kind == stat.S_IFLNK:
        more["symlink_target"] = request.symlink_target
    first_name = plan.begin_replacing(parent, name, replaced) if replaced else name
    number = plan.create(parent, first_name, kind | stat.S_IMODE(request.mode or NEW_FILE_MODE), **more)
    _add_layout(plan, request)
    if replaced:
        _check_quota(plan, request)
        if not _may_be_stale(plan):  # compare-and-set: the create must miss whenever the rename would
            expectations = plan.changes[-1].operation.expectations
            expectations.add(link=feed_pb2.ExpectedLink(parent=parent, name=name, inode=replaced.number))
            if stat.S_ISREG(replaced.mode):
                expectations.append(plan.expected_content(replaced))
        plan.rename(number, (parent, first_name), (parent, name), replaced)
    for xattr in request.xattrs:
        plan.add(set_xattr=feed_pb2.SetXattr(inode=number, name=xattr.name, value=xattr.value))


def _add_layout(plan: Planner, request: control_pb2.PutFile) -> None:
    """Attach the request's layout to the last planned operation. A request without one names an existing version."""
    if request.HasField("layout"):
        plan.changes[-1].layout.CopyFrom(request.layout)
        plan.changes[-1].pages.extend(request.pages)
        plan.changes[-1].key_pages.extend(request.key_pages)


def _set_attributes(plan: Planner, existing: Node, request: control_pb2.PutFile, *needed: feed_pb2.Expectation) -> None:
    """Mode and extended attributes, where they are not as asked."""
    if request.mode and stat.S_IMODE(request.mode) != stat.S_IMODE(existing.mode):
        plan.add(set_attributes=feed_pb2.SetAttributes(inode=existing.number, mode=request.mode), expectations=needed)
    for change in _xattr_changes(plan, existing, request):
        plan.add(set_xattr=change, expectations=needed)


def _xattr_changes(plan: Planner, existing: Node, request: control_pb2.PutFile) -> list[feed_pb2.SetXattr]:
    there = plan.tree.xattrs(existing.ino) if request.xattrs or request.removes_xattrs else {}
    wanted = dict.fromkeys(name for name in there if request.removes_xattrs and name.startswith(b"user."))
    wanted |= {xattr.name: xattr.value for xattr in request.xattrs}
    return [
        feed_pb2.SetXattr(inode=existing.number, name=name, value=value or b"", removed=value is None)
        for name, value in wanted.items()
        if there.get(name) != value
    ]


def _put_name(
    plan: Planner,
    parent: int,
    name: bytes,
    existing: Node | None,
    request: control_pb2.PutFile,
    content: feed_pb2.Content | None,
) -> None:
    """Plan a hard link to a file that exists or that this plan creates. A file under that name is removed only if the
    linked file has `content`."""
    first = _names_in(plan, request.same_file, request.owner)
    number = plan.number_at(first)
    if number is None:
        raise NotFound(f"there is no {shown_path(request.same_file)}")
    if existing is not None:
        if existing.number == number:
            return
        if content is None and (node := plan.tree.find(request.same_file, request.owner or None)):
            content = plan.tree.content(node).to_content() if stat.S_ISREG(node.mode) else None
        needed = [expectation_of(number, content)] if content is not None else []
        plan.unlink(feed_pb2.Unlink(parent=parent, name=name, inode=existing.number), *needed)
    plan.link(number, parent, name)


def _put_folder(plan: Planner, names: list[bytes], request: control_pb2.PutFile) -> None:
    """The folder itself, with mode and time. A DataStore's own keeps what it has."""
    if not names:
        return
    parent, name = plan.directory(names[:-1], make=request.make_parents), names[-1]
    made = plan.made.get((parent, name))
    if made is not None:
        change = feed_pb2.SetAttributes(inode=made, mode=request.mode, mtime_nanoseconds=_mtime_ns(request))
        plan.add(set_attributes=change)
        return
    existing = plan.stored_child(parent, name)
    if existing is None:
        _create(plan, parent, name, stat.S_IFDIR, request)
        return
    plan.same_store(request.path, existing)
    if not existing.is_directory:
        raise Conflict(f"{shown_path(request.path)} is there and is not a folder", "remove it first")
    _set_attributes_and_time(plan, existing, request)


def _set_attributes_and_time(plan: Planner, existing: Node, request: control_pb2.PutFile) -> None:
    _set_attributes(plan, existing, request)
    if _mtime_ns(request) not in (None, existing.mtime_ns):
        change = feed_pb2.SetAttributes(inode=existing.number, mtime_nanoseconds=_mtime_ns(request))
        plan.add(set_attributes=change)


def _mtime_ns(request: control_pb2.PutFile) -> int | None:
    return request.mtime_nanoseconds if request.HasField("mtime_nanoseconds") else None


def _is_as_asked(plan: Planner, existing: Node, kind: int, request: control_pb2.PutFile) -> bool:
    if request.mode and stat.S_IMODE(request.mode) != stat.S_IMODE(existing.mode):
        return False
    return _has_content_and_time(plan, existing, kind, request) and not _xattr_changes(plan, existing, request)


def _has_content_and_time(plan: Planner, existing: Node, kind: int, request: control_pb2.PutFile) -> bool:
    return existing.mtime_ns == _mtime_ns(request) and _has_content(plan, existing, kind, request)


def _has_content(plan: Planner, existing: Node, kind: int, request: control_pb2.PutFile) -> bool:
    if stat.S_IFMT(existing.mode) != kind:
        return False
    if kind == stat.S_IFLNK:
        return existing.symlink_target == request.symlink_target
    if kind != stat.S_IFREG:
        return True
    if request.content.version_id or existing.version_id:
        return existing.version_id == request.content.version_id
    return plan.tree.content(existing) == Inline(request.content.inline)


def _check_expected(request: control_pb2.PutFile, existing: Node | None) -> None:
    found = (existing.number, existing.version_id or b"") if existing is not None else (0, b"")
    # inline content has no version: then the inode alone is what was expected
    if found != (request.expected_inode, request.expected_version_id):
        raise Conflict(f"{shown_path(request.path)} was changed elsewhere meanwhile", "look at it and put it again")
