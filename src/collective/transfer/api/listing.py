"""What commands learn of a file or folder, in the present library or at an earlier time."""

from collections.abc import Iterator
from functools import partial
from itertools import islice

from collective.catalog import Node
from collective.catalog.models import folder_entries
from collective.catalog.queries.joined_tree import JoinedTree
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.queries.reader import Reader
from collective.wire import control_pb2

FILES_PER_MESSAGE = 512
Tree = JoinedTree | PastTree


def list_tree(
    reader: Reader, tree: Tree, path: bytes, owner: str | None, *, recursive: bool
) -> Iterator[control_pb2.ListFilesReply]:
    """What `walk` finds at a path, in messages. Raises: NotFound, Refused."""
    entries = walk(tree, path, tree.resolve(path, owner), recursive=recursive)
    while files := [file_info(reader, *entry) for entry in islice(entries, FILES_PER_MESSAGE)]:
        yield control_pb2.ListFilesReply(files=files)
    if isinstance(tree, PastTree) and tree.notes:
        yield control_pb2.ListFilesReply(notes=tree.notes)


def walk(tree: Tree, top: bytes, node: Node, *, recursive: bool) -> Iterator[tuple[bytes, Node]]:
    """The file itself, or a folder's entries in order, each before what it holds; with their paths."""
    if not node.is_directory:
        yield top, node
        return
    page_of = partial(tree.list, limit=FILES_PER_MESSAGE)
    open_folders = [(top.rstrip(b"/"), folder_entries(page_of, node.ino))]
    while open_folders:
        folder, entries = open_folders[-1]
        for name, child in entries:
            path = folder + b"/" + name
            yield path, child
            if recursive and child.is_directory and child.readable:
                open_folders.append((path, folder_entries(page_of, child.ino)))
                break
        else:
            open_folders.pop()


def file_info(reader: Reader, path: bytes, node: Node) -> control_pb2.FileInfo:
    """One name with what commands show of it."""
    holders = reader.holders(node.store_id, node.version_id) if node.store_id and node.version_id else []
    return control_pb2.FileInfo(
        path=path,
        mode=node.mode,
        size_bytes=node.size_bytes,
        mtime_nanoseconds=node.mtime_ns,
        inode=node.ino,
        store_id=node.store_id or b"",
        version_id=node.version_id or b"",
        holders=holders,
        owner=node.owner,
        link_count=node.link_count,
        symlink_target=node.symlink_target or b"",
    )
