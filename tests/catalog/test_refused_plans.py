"""Whatever the owner refuses of a command, each name holds what it held or what was asked for, and no other appears."""

import stat
from random import Random

import pytest
from support.catalogs import TestFederation, commit_path, operation_id, plan_path, put, tree_of
from support.seeds import seeds

from collective.catalog import Catalog, datastores, rights
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.dependencies import QueuedRefusals
from collective.catalog.requests.planners import PathChange
from collective.core.errors import Refused
from collective.wire import control_pb2, feed_pb2, submit_pb2

BOB = "bob@media.collective"
TOP, FOLDER = b"/media", b"/media/in"
PLAIN, FIRST, SECOND, SHARED, SYMLINK, FREE = (b"/media/in/%d" % number for number in range(6))
FILES = [PLAIN, FIRST, SECOND, SHARED]
REASONS = ["none", "quota", "member quota", "append-only", "no write", "no delete", "folder grant"]
State = dict[bytes, bytes]


def state(catalog: Catalog) -> State:
    tree = catalog.reader.tree
    nodes = {path: tree.resolve(path) for path in tree_of(catalog)}
    return {
        path: node.symlink_target or tree.content(node).to_content().inline
        for path, node in nodes.items()
        if not node.is_directory
    }


def link(path: bytes, to: bytes) -> control_pb2.PutFile:
    return control_pb2.PutFile(path=path, same_file=to)


def symlink(path: bytes, target: bytes) -> control_pb2.PutFile:
    return control_pb2.PutFile(path=path, mode=stat.S_IFLNK | 0o777, symlink_target=target)


class Story:
    """alice's FIRST and SECOND are one file, SHARED has a name outside the folder, and PLAIN an earlier version."""

    def __init__(self, federation: TestFederation, writer: str) -> None:
        self.federation = federation
        self.alice = alice = federation.catalogs["alice"]
        self.writer = alice if writer == "alice" else federation.add(writer)
        datastores.create_datastore(alice.writer, TOP, 0, 0, {})
        self.store = alice.reader.datastores()[0].feed_id
        for path, data in ((PLAIN, b"earlier" * 50), (PLAIN, b"p"), (FIRST, b"first"), (b"/media/out", b"outside")):
            put(alice, path, data)
        for request in (link(SECOND, FIRST), link(SHARED, b"/media/out"), symlink(SYMLINK, b"target")):
            commit_path(alice, operation_id(), request, "")
        if self.writer is not alice:
            self.grant(TOP, feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE)
            numbers = inode_numbers.lease_numbers(alice.writer, self.store, self.writer.own_domain, 100)
            federation.sync()
            inode_numbers.add_numbers(self.writer.writer, self.store, numbers)

    def grant(self, path: bytes, *given: int) -> None:
        datastores.grant(self.alice.writer, path, [*given], BOB)

    def restrict(self, reason: str, quota_bytes: int = 50) -> None:
        limits = {
            "quota": control_pb2.DataStoreLimits(quota_bytes=quota_bytes),
            "member quota": control_pb2.DataStoreLimits(member_quotas={self.writer.own_domain: quota_bytes}),
            "append-only": control_pb2.DataStoreLimits(append_only=True),
        }
        both = [feed_pb2.WRITE, feed_pb2.DELETE]
        if reason in limits:
            request = control_pb2.CreateDataStoreRequest(path=TOP, limits=limits[reason])
            datastores.configure_datastore(self.alice.writer, request)
        elif revoked := {"no write": both[:1], "no delete": both[1:], "folder grant": both}.get(reason):
            rights.revoke(self.alice.writer, TOP, revoked, BOB, now=self.federation.clock.wall())
            if reason == "folder grant":
                self.grant(FOLDER, *both)

    def file(self, path: bytes, data: bytes = bytes(200)) -> control_pb2.PutFile:
        standing, content = self.writer.reader.tree.find(path), feed_pb2.Content(size_bytes=len(data), inline=data)
        return control_pb2.PutFile(path=path, content=content, expected_inode=standing.number if standing else 0)

    def commit(self, changes: list[submit_pb2.StagedOperation]) -> list[submit_pb2.OperationOutcome]:
        return commit_operations(
            self.alice.writer,
            self.store,
            changes,
            actor_domain=self.writer.own_domain,
            now=self.federation.clock.wall(),
            compare_and_set=self.writer is self.alice,
        )[0]

    def send(self, batch_size: int) -> bool:
        """Whether the queue was committed in full."""
        writer, refusals = self.writer.writer, QueuedRefusals()
        self.federation.clock.advance(1)
        now = self.federation.clock.wall()
        while rows := outbox.queued_batch(writer, self.store, batch_size):
            refusals.read_page(writer.database, self.store)
            held = refusals.dependents(writer.reader, self.store, [row.change for row in rows], now=now)
            answers = iter(self.commit([row.change for index, row in enumerate(rows) if index not in held]))
            outcomes = [held.get(index) or next(answers) for index in range(len(rows))]
            outbox.note_outcomes(writer, [row.number for row in rows], outcomes, now=now)
        self.federation.sync()
        return not outbox.pending(writer)

    def check(self, request: PathChange, asked: State, reason: str, batch_size: int, quota_bytes: int = 50) -> bool:
        """Plan, restrict, commit; whether all was done."""
        before = state(self.alice)
        changes = list(plan_path(self.writer.writer, operation_id(), request, "").changes)
        self.restrict(reason, quota_bytes)
        if self.writer is self.alice:
            is_done = all(one.outcome == submit_pb2.APPLIED for one in self.commit(changes))
        else:
            outbox.enqueue(self.writer.writer, self.store, changes, now=self.federation.clock.wall())
            assert state(self.writer) == asked
            is_done = self.send(batch_size)
        after = state(self.alice)
        for path in before | after:
            assert after.get(path) in (before.get(path), asked.get(path)), path
        if is_done or reason == "none":
            assert is_done
            assert after == asked
        elif not isinstance(request, control_pb2.PutMany):
            assert after == before
        if not is_done and self.writer is not self.alice and reason != "append-only":
            self.grant(TOP, feed_pb2.WRITE, feed_pb2.DELETE)
            self.restrict(reason if "quota" in reason else "none", 10**6)
            outbox.retry_refused(self.writer.writer)
            assert self.send(batch_size)
            assert state(self.alice) == asked
        return is_done

    def putting(self, *files: control_pb2.PutFile) -> tuple[PathChange, State]:
        asked = state(self.alice)
        for file in files:
            asked[file.path] = asked[file.same_file] if file.same_file else file.symlink_target or file.content.inline
        return control_pb2.PutMany(path=FOLDER, files=files), asked

    def any_request(self, random: Random) -> tuple[PathChange, State]:
        asked, source = state(self.alice), random.choice(FILES[1:])
        match random.randrange(12):
            case 0:
                return control_pb2.CopyPath(source=source, destination=PLAIN), asked | {PLAIN: asked[source]}
            case 1:
                asked[PLAIN] = asked.pop(source)
                return control_pb2.MovePath(source=source, destination=PLAIN), asked
            case 2:
                return control_pb2.RestoreVersion(path=PLAIN), asked | {PLAIN: b"earlier" * 50}
        files, first = [], b""
        for path in random.sample([*FILES, SYMLINK, FREE], random.randint(1, 5)):
            if first and random.random() < 0.5:
                files.append(link(path, first))
            elif random.random() < 0.25:
                files.append(symlink(path, b"elsewhere"))
            else:
                files.append(self.file(first := path, random.randbytes(random.choice([0, 5, 200, 200]))))
        return self.putting(*files)


@pytest.mark.parametrize("seed", seeds(1, 20))
@pytest.mark.parametrize(("writer", "reason"), [*(("alice", r) for r in REASONS[:4]), *(("bob", r) for r in REASONS)])
def test_any_command(federation: TestFederation, writer: str, reason: str, seed: int) -> None:
    story, random = Story(federation, writer), Random(f"{writer} {reason} {seed}")
    story.check(*story.any_request(random), reason, random.choice([1, 2, 3, 256]), random.choice([50, 300, 700]))


@pytest.mark.parametrize("batch_size", [1, 256])
@pytest.mark.parametrize(
    ("path", "further", "reason"),
    [
        (FIRST, b"", "quota"),
        (SYMLINK, b"", "member quota"),
        (FIRST, b"", "no delete"),
        (FREE, FIRST, "quota"),
        (PLAIN, FIRST, "quota"),
        (PLAIN, SYMLINK, "append-only"),
    ],
)
def test_a_refused_file_replaces_no_name(
    federation: TestFederation, path: bytes, further: bytes, reason: str, batch_size: int
) -> None:
    story = Story(federation, "bob")
    links = [link(further, path)] if further else []
    assert not story.check(*story.putting(story.file(path), *links), reason, batch_size)


@pytest.mark.parametrize(("writer", "batch_size"), [("alice", 256), ("bob", 1), ("bob", 256)])
def test_a_refused_overwrite_changes_no_attributes(federation: TestFederation, writer: str, batch_size: int) -> None:
    story = Story(federation, writer)
    tree, request = story.alice.reader.tree, story.file(PLAIN)
    before, request.mode = tree.resolve(PLAIN), stat.S_IFREG | 0o755
    request.xattrs.add(name=b"user.a", value=b"1")
    changes = list(plan_path(story.writer.writer, operation_id(), request, "").changes)
    story.restrict("quota", 150)
    if writer == "alice":
        story.commit(changes)
    else:
        outbox.enqueue(story.writer.writer, story.store, changes, now=federation.clock.wall())
        story.send(batch_size)
    assert (tree.resolve(PLAIN), tree.xattrs(before.ino)) == (before, {})


def test_an_overwrite_that_loses_a_race_changes_no_attributes(federation: TestFederation) -> None:
    """The last operation has the request's id: once that is committed, a repeated request counts as done."""
    story = Story(federation, "alice")
    request = story.file(PLAIN)
    request.mode = stat.S_IFREG | 0o755
    request.xattrs.add(name=b"user.a", value=b"1")
    changes = list(plan_path(story.alice.writer, operation_id(), request, "").changes)
    put(story.alice, PLAIN, b"faster")
    assert [one.outcome for one in story.commit(changes)] == [submit_pb2.MISSED] * 3


def test_the_conflict_copy_of_a_private_overwrite_is_private(federation: TestFederation) -> None:
    story = Story(federation, "bob")
    request = story.file(PLAIN, b"secret")
    request.mode = stat.S_IFREG | 0o600
    changes = list(plan_path(story.writer.writer, operation_id(), request, "").changes)
    outbox.enqueue(story.writer.writer, story.store, changes, now=federation.clock.wall())
    put(story.alice, PLAIN, b"faster")
    story.send(256)
    (copy,) = (path for path, data in state(story.alice).items() if data == b"secret")
    assert copy != PLAIN
    assert story.alice.reader.tree.resolve(copy).mode == request.mode


def test_a_name_stays_when_the_file_may_not_be_linked(federation: TestFederation) -> None:
    story = Story(federation, "bob")
    assert not story.check(*story.putting(link(PLAIN, SHARED)), "folder grant", 1)


def test_a_file_that_may_be_moved_but_not_replaced_gets_no_conflict_copy(federation: TestFederation) -> None:
    story = Story(federation, "alice")
    story.restrict("append-only")
    put(story.alice, FREE)
    assert not story.check(*story.putting(symlink(FREE, b"elsewhere")), "append-only", 1)


@pytest.mark.parametrize("committed", [0, 1])
@pytest.mark.parametrize("path", [PLAIN, SYMLINK], ids=["overwritten", "replaced"])
def test_a_put_that_loses_a_race_leaves_no_temporary_name(
    federation: TestFederation, path: bytes, committed: int
) -> None:
    story = Story(federation, "alice")
    changes = list(plan_path(story.alice.writer, operation_id(), symlink(path, b"slower"), "").changes)
    story.commit(changes[:committed])
    put(story.alice, path, b"faster")
    before = state(story.alice)
    assert story.commit(changes[committed:])[-1].outcome == submit_pb2.MISSED
    assert state(story.alice) == before


def test_a_replacement_over_the_quota_is_refused_when_planned(federation: TestFederation) -> None:
    """`put` then goes on with the other files."""
    story = Story(federation, "alice")
    story.restrict("quota", 400)
    request, _ = story.putting(story.file(FREE), story.file(FIRST))
    with pytest.raises(Refused, match="no room for /media/in/1"):
        plan_path(story.alice.writer, operation_id(), request, "")


def test_a_hard_linked_housekeeping_file_is_replaced_in_an_append_only_datastore(federation: TestFederation) -> None:
    """A borg repository beside its copy by `cp -al`."""
    story, nonce = Story(federation, "alice"), FOLDER + b"/nonce"
    for name in (b"/config", b"/data/0"):
        put(story.alice, FOLDER + name)
    commit_path(story.alice, operation_id(), link(nonce, FIRST), "")
    assert story.check(*story.putting(story.file(nonce)), "append-only", 1)
