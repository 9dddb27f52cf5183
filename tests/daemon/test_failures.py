"""What is told of files that could not be copied."""

from support.memory import held_bytes

from collective.core.errors import Conflict, Refused, Unreachable
from collective.core.spool import PAGE_ITEMS
from collective.daemon.commands.many_files import Failures


def test_what_follows_from_a_folder_is_not_told_again() -> None:
    """Neighbours with a longer name have reasons of their own; no more are listed than asked for."""
    failures = Failures()
    for name in ["films", "films/a", "films/sub/b", "films 2", "films 2/c", "notes", "photos"]:
        failures.add(name, Refused(f"no {name}"))
    assert [name for name, _ in failures.reasons(20)] == ["films", "films 2", "notes", "photos"]
    assert [name for name, _ in failures.reasons(2)] == ["films", "films 2"]
    assert not Failures().reasons(20)
    failures.add("films", Conflict("there is a file"))
    assert failures.reasons(1)[0][1].message == "no films"


def test_many_failures_are_kept_in_less_memory_than_their_names() -> None:
    failures, names = Failures(), [f"/home/alice/photos/{number:06}.jpg" for number in range(20 * PAGE_ITEMS + 1)]
    for name in names:
        failures.add(name, Unreachable(f"no home gives {name}", "try again", away_seconds=5))
    assert held_bytes(failures.errors) < sum(map(len, names))
    assert [name for name, _ in failures.errors] == names
    assert isinstance(error := failures.error_at(1), Unreachable)
    assert (error.message, error.hint, error.away_seconds) == (f"no home gives {names[1]}", "try again", 5)
