"""A mount and its home: what programs did in order appears in that order, however long contents take on their way."""

import asyncio
from collections.abc import Iterator, Sequence
from random import Random

import pytest
from mount.replay_world import World, mounted, world_in_memory
from support.seeds import seeds

from collective.mount.writeback.ordering import Schedule


@pytest.fixture
def world() -> Iterator[World]:
    with world_in_memory() as made:
        yield made


SMALL_INDEX_SEED = 1  # it needs no upload


async def keep_an_index(world: World, seed: int, uploads_seconds: Sequence[float] = (0, 0.01, 0.1)) -> None:
    """Pieces are written and closed, each is then named in an index that is written anew in place or renamed over, and
    some are written again. However long uploads take, the pieces that it names are whole at every moment."""
    random, chance = Random(seed), Random(seed)
    pieces: dict[bytes, list[bytes]] = {}
    seen = 0

    async def hook(place: str) -> None:
        nonlocal seen
        if place == "upload":
            await asyncio.sleep(chance.choice(uploads_seconds))
        elif place == "submitted" and b"index" in (listing := world.listing()) and listing[b"index"].strip():
            named = listing[b"index"].split()
            assert all(listing[name] in pieces[name] for name in named)
            seen = max(seen, len(named))

    async with mounted(world, world.committer(hook)) as mount:
        index, padding = await mount.put(b"index", b""), random.choice((0, 6000))
        numbers: dict[bytes, int] = {}
        for round_ in range(12):
            name = random.choice([b"piece%d" % round_, *pieces])
            data = b"%d" % round_ * random.choice((10, 9000))
            pieces.setdefault(name, []).append(data)
            if name not in numbers:
                numbers[name] = await mount.put(name, data)
            else:
                mount.opened(numbers[name])
                mount.truncate(numbers[name], 0)
                await mount.write(numbers[name], 0, data)
                mount.closed(numbers[name])
            text = b"\n".join(pieces) + b"\n" * padding
            if random.random() < 0.5:
                mount.opened(index)
                await mount.write(index, 0, text)
                mount.closed(index)
            else:
                new = await mount.put(b"new", text)
                mount.rename(new, b"new", b"index", index)
                mount.replay.forget(world.ino(index))
                index = new
            for _ in range(random.choice((0, 10))):
                await asyncio.sleep(0.001)
        await mount.replay.wait()
    assert seen == len(pieces)


@pytest.mark.parametrize("seed", seeds(3, 30))
async def test_who_sees_an_index_finds_whole_what_it_names(world: World, seed: int) -> None:
    await keep_an_index(world, seed)


async def test_contents_that_a_later_name_overtakes_are_noticed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same with a mistake planted into the order."""
    add = Schedule.add
    monkeypatch.setattr(Schedule, "add", lambda self, keys, *, ready=True, holds=False: add(self, keys, ready=ready))
    with pytest.raises(ExceptionGroup, match="unhandled errors"):
        await keep_an_index(world, SMALL_INDEX_SEED, (2.0,))
