"""Users at several mounts and homes change one folder at random, while processes are killed.

A seed fixes the homes and each user's choices, but not the timing. A failed test prints what each user did.
Rarely a write counts as lost that its own user removed: the file got a conflict name while the user read its folder.

    COLLECTIVE_TEST_SEEDS=90-109 COLLECTIVE_TEST_ROUNDS=8 bin/test -m long tests/integration/test_random_users.py
"""

import asyncio
import errno
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from threading import Event

import pytest
from support.homes import Federation, Home, is_shown, wait_for
from support.random_user import TOP, CommandFailed, User, labels_in, snapshot

from collective.catalog.models import Inline, content_in
from collective.daemon import home as home_folder
from collective.daemon.library_client import open_read_side
from collective.daemon.runtime import SystemClock
from collective.transfer.version_stream import write_version
from collective.wire import feed_pb2

FIRST_SEED, LAST_SEED = map(int, os.environ.get("COLLECTIVE_TEST_SEEDS", "0-0").split("-"))
ROUNDS = int(os.environ.get("COLLECTIVE_TEST_ROUNDS", "2"))
STEPS = 12  # of a user in a round
STALLS_FROM_SEED = 100
MOUNTS = ("alice alice bob", "alice bob bob", "alice bob carol", "alice alice")  # alice owns the DataStore
RACE_ERRORS = {errno.ENOENT, errno.EEXIST, errno.ESTALE, errno.ENOTEMPTY, errno.EISDIR, errno.ENOTDIR, errno.EINVAL}

pytestmark = [pytest.mark.long, pytest.mark.parametrize("seed", range(FIRST_SEED, LAST_SEED + 1))]


@pytest.fixture
def users(federation: Federation, tmp_path: Path, seed: int) -> Iterator[list[User]]:
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", TOP.parent)
    alice.ok("mkdir", TOP)
    made = []
    for number, name in enumerate(MOUNTS[seed % len(MOUNTS)].split()):
        if name not in federation.homes:
            alice.ok("datastore", "grant", TOP.parent, "read,write,delete", f"{name}@media.collective")
            federation.join(name).start()
        user = User(f"{name}{number}", federation.homes[name], tmp_path / f"mount{number}", Random(f"{seed} {number}"))
        user.mount.mkdir()
        user.home.ok("mount", user.mount)
        made.append(user)
    federation.connected()
    wait_for(lambda: all(is_shown(user.top) for user in made), "the folder at every mount")
    over = Event()
    with ThreadPoolExecutor() as pool:
        if seed >= STALLS_FROM_SEED:
            pool.submit(stall, list(federation.homes.values()), Random(seed), over)
        yield made
        over.set()
    for user in made:
        user.drop_held()


def stall(homes: list[Home], random: Random, over: Event) -> None:
    """Suspend one coordinator or node after the other for a moment, so that more changes are under way at once."""
    while not over.wait(0.1):
        if (coordinator := random.choice(homes).coordinator) is None:
            continue
        with suppress(FileNotFoundError, ProcessLookupError):  # killed meanwhile
            children = Path(f"/proc/{coordinator.pid}/task/{coordinator.pid}/children").read_text().split()
            os.kill(pid := int(random.choice([coordinator.pid, *children])), signal.SIGSTOP)
            over.wait(random.uniform(0.1, 0.6))
            os.kill(pid, signal.SIGCONT)


def crash(user: User) -> None:
    """Kill the user's mount or home, and start it again."""
    if user.random.random() < 0.5:
        user.log("loses the coordinator and the node")
        user.home.kill()
        user.home.start()
        return
    user.log("loses the mount")
    user.drop_held()
    records = [json.loads(path.read_text()) for path in (user.home.path / "mounts").glob("*.json")]
    os.kill(next(one["pid"] for one in records if one["directory"] == str(user.mount)), signal.SIGKILL)
    subprocess.run(["umount", "-l", user.mount], check=True)
    user.home.ok("mount", user.mount)


def await_changes(writers: list[User], readers: list[User]) -> None:
    """Changes arrive in order, so who sees a writer's new file has what that writer did before."""
    names = [os.urandom(8).hex() for _ in writers]
    for writer, name in zip(writers, names, strict=True):
        (writer.top.parent / name).touch()
    wait_for(lambda: all({*names} <= {*os.listdir(user.top.parent)} for user in readers), "the changes to arrive")


def await_same(top: Path, expected: Path) -> None:
    """Fails with the differences that outlast the kernel's cache."""

    def differences() -> list[object]:
        sides = [snapshot(top).items(), snapshot(expected).items()]
        return [
            [(path, oct(mode), len(content), sorted(labels_in(content))) for path, (mode, content) in sorted(only)]
            for only in (sides[0] - sides[1], sides[1] - sides[0])
        ]

    def is_same() -> bool:
        with suppress(FileNotFoundError, NotADirectoryError):
            return not any(differences())
        return False

    with suppress(AssertionError):
        wait_for(is_same, "the same tree", 10)
    assert not any(found := differences()), f"only in {top}: {found[0]}\nonly in {expected}: {found[1]}"


def pending(home: Home) -> list[dict[str, str]]:
    return home.ok("pending", "--json").json["pending"]


def test_users_who_take_turns_see_a_plain_folder(users: list[User], tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    (model := tmp_path / "model").mkdir()
    for user in users:
        user.model = model
    for _ in range(ROUNDS):
        for user in random.sample(users, len(users)):
            await_same(user.top, model)
            for _ in range(STEPS):
                user.step()
                if random.random() < 0.01:
                    crash(user)
            user.drop_held()  # if it was written, the next user's change would make a conflict copy
            user.step("hold")
            await_changes([user], users)
    for user in users:
        await_same(user.top, model)
        user.home.ok("get", TOP, tmp_path / user.name)
        await_same(tmp_path / user.name, model)
        assert not pending(user.home)


@contextmanager
def racing(user: User) -> Iterator[None]:
    """A call may fail because another user came first."""
    try:
        yield
    except (OSError, CommandFailed) as error:
        user.log("failed:", error)
        if isinstance(error, OSError) and error.errno not in RACE_ERRORS:
            raise


def work(user: User) -> None:
    for _ in range(STEPS):
        with racing(user):
            user.step()


async def write_history(owner: Home, descriptor: int) -> None:
    """The contents of all versions and removed files. `restore` would take a command for each."""
    async with open_read_side(home_folder.Home(owner.path), SystemClock()) as side:
        store, _ = side.reader.tree.datastore_at(bytes(TOP))
        for raw in side.reader.database.column("SELECT content FROM history WHERE size_bytes"):
            content = content_in(store.feed_id, feed_pb2.Content.FromString(raw))
            if isinstance(content, Inline):
                os.write(descriptor, content.data)
            else:
                await write_version(await side.fetcher.open(content), descriptor, 0, lambda _: None)


def check_outcome(users: list[User], tmp_path: Path) -> None:
    """The queues drain, all users see one tree, and it or its history has every write that nobody gave up."""
    for user in users:
        with racing(user):
            user.close_held()
    await_changes(users, users)
    for user in users:
        user.home.ok("get", TOP, tmp_path / user.name)
        wait_for(lambda user=user: all(one["state"] == "refused" for one in pending(user.home)), "an empty queue")
        refused = pending(user.home)
        for one in refused:
            user.log("refused:", one["change"], one["path"], one["reason"])
        assert not [one for one in refused if one["change"] in ("create", "write")]
        if any(one["change"] == "link" for one in refused):  # it is shown at its home alone
            user.home.ok("pending", "--discard", "--all")
    users[0].home.ok("get", TOP, final := tmp_path / "final")
    for user in users:
        await_same(user.top, final)
    missing = set().union(*(user.saved for user in users)).difference(*(user.given_up for user in users))
    missing -= labels_in(b"".join(content for _, content in snapshot(final).values()))
    with (tmp_path / "history").open("ab") as history:
        asyncio.run(write_history(users[0].home, history.fileno()))
    missing -= labels_in((tmp_path / "history").read_bytes())
    assert not missing


def test_users_who_work_at_once_lose_nothing(users: list[User], tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        with ThreadPoolExecutor() as pool:
            list(pool.map(work, users))
        if random.random() < 0.2:
            crash(random.choice(users))
        elif random.random() < 0.5:
            await_changes(users, users)
    check_outcome(users, tmp_path)


@pytest.mark.byhand
def test_homes_that_work_apart_lose_nothing(users: list[User], federation: Federation, tmp_path: Path) -> None:
    for user in users:
        work(user)
        user.drop_held()
        await_changes([user], users)
    homes = list(federation.homes.values())
    for home in homes:
        wait_for(lambda home=home: not home.ok("pin", TOP, "--json").json["pins"][0]["missing_files"], "all contents")
    for home in homes:
        home.kill()
    for home in homes:
        home.start()
        for user in [user for user in users if user.home is home] * (ROUNDS // 2):
            work(user)
        home.kill()
    for home in homes:
        home.start()
    check_outcome(users, tmp_path)
