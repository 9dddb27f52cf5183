"""A film and copies on one line, in virtual time."""

import asyncio
import subprocess
from collections import Counter

import pytest
from memory_library import MemorySource
from simulation.loop import VirtualLoop

from collective.core.processes import program_name
from collective.core.sizes import KIB, MIB
from collective.mount.library_interface import Sources
from collective.mount.read.reader import ContentReader
from collective.mount.settings import MountSettings
from collective.transfer.content.line_rate import LineRate

SECONDS, ROUND_TRIP_SECONDS, READ_BYTES = 30, 0.03, 256 * KIB
PLAYER, COPIER = 1, 2


@pytest.fixture
def evening(names, sources, observer, tmp_path, monkeypatch):
    """Plays a film that needs 60 % of the line. Returns by how many seconds it was late at most, and the share of the
    line that each reader got, the film first. `copied_at`: the film is copied too, from that offset."""

    async def run(
        copies, *, mbit=20, program="cp", film_after=0.0, copies_after=0.0, film_from="alice", copied_at=None
    ):
        loop, line_rate, data = asyncio.get_running_loop(), mbit * 125_000, bytes(6 * mbit * MIB)
        rates, free_at, fetched, late = {"alice": LineRate(), "carol": LineRate()}, Counter(), Counter(), [0.0]

        async def fill(source, chunk, first, count, out):
            home = source.distant_home
            question = rates[home].asked(loop.time())
            free_at[home] = max(free_at[home], loop.time() + ROUND_TRIP_SECONDS) + len(out) / line_rate
            await asyncio.sleep(free_at[home] - loop.time())
            rates[home].answered(question, len(out), loop.time())
            fetched[source] += len(out)

        async def read(content, thread, after, rate, start=0):
            await asyncio.sleep(after)
            for offset in range(0, len(data) - start, READ_BYTES):
                await asyncio.sleep(after + offset / rate - loop.time())
                content.thread = thread
                await reader.read(content, start + offset, READ_BYTES)
                if thread == PLAYER:
                    late.append(loop.time() - after - offset / rate)

        monkeypatch.setattr("collective.mount.read.contents.program_name", {PLAYER: "ffmpeg", COPIER: program}.get)
        monkeypatch.setattr(MemorySource, "fill", fill)
        monkeypatch.setattr(MemorySource, "ahead_bytes", property(lambda it: rates[it.distant_home].ahead_bytes))
        monkeypatch.setattr(
            MemorySource, "distant_home", property(lambda it: film_from if it is film.source else "alice")
        )
        async with ContentReader(Sources(sources.open), MountSettings(tmp_path), observer) as reader:
            inos = [names.make_file(b"%d" % number, data) for number in range(1 + copies)]
            film, *others = (reader.open(names.content(names.get(ino))) for ino in inos)
            tasks = [loop.create_task(read(film, PLAYER, film_after, 0.6 * line_rate))]
            tasks += [loop.create_task(read(other, COPIER, copies_after, float("inf"))) for other in others]
            if copied_at is not None:
                tasks.append(loop.create_task(read(film, COPIER, copies_after, float("inf"), copied_at)))
            ended, _ = await asyncio.wait(tasks, timeout=SECONDS)
            assert not ended
            for task in tasks:
                task.cancel()
            return max(late), [fetched[content.source] / SECONDS / line_rate for content in (film, *others)]

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield lambda *arguments, **options: runner.run(run(*arguments, **options))


@pytest.mark.parametrize("copies", [1, 4])
@pytest.mark.parametrize(("film_after", "copies_after"), [(0, 2), (5, 0)])
def test_copies_get_what_a_film_leaves_of_the_line(evening, copies, film_after, copies_after):
    late_seconds, shares = evening(copies, film_after=film_after, copies_after=copies_after)
    assert late_seconds < 1.5
    assert sum(shares) > 0.95
    assert min(shares) > 0.15 / copies


@pytest.mark.parametrize(("copies", "copied_at"), [(0, 80 * MIB), (3, 80 * MIB), (3, 0)])
def test_a_film_that_is_copied_too_keeps_its_priority(evening, copies, copied_at):
    late_seconds, shares = evening(copies, copied_at=copied_at)
    assert late_seconds < 1.5
    assert sum(shares) > 0.95


@pytest.mark.parametrize("copies", [1, 4])
def test_a_film_has_priority_on_a_line_that_carries_more_than_the_parallel_fetches(evening, copies):
    late_seconds, shares = evening(copies, mbit=85, copies_after=1)
    assert late_seconds < 1.5
    assert sum(shares) > 0.95


def test_other_programs_share_the_line_equally(evening):
    _, shares = evening(1, program="vlc")
    assert shares == pytest.approx([0.5, 0.5], abs=0.05)


def test_a_copy_from_another_home_keeps_its_speed(evening):
    _, (_, copy) = evening(1, film_from="carol")
    assert copy > 0.95


def test_no_copy_starves_on_a_very_thin_line(evening):
    _, shares = evening(24, mbit=4, copies_after=1)
    assert min(shares) > 0


def test_a_program_has_its_name_until_it_ends():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        process.stdin.write(b"x")
        process.stdout.read(1)
        assert program_name(process.pid) == "cat"
    assert program_name(process.pid) == program_name(0) == ""
