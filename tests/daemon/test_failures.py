"""What is told of files that could not be copied."""

from collective.core.errors import Conflict, Refused
from collective.daemon.commands.many_files import Failures


def test_what_follows_from_a_folder_is_not_told_again() -> None:
    """Neighbours with a longer name have reasons of their own; no more are listed than asked for."""
    failures = Failures()
    for name in ["films", "films/a", "films/sub/b", "films 2", "films 2/c", "notes", "photos"]:
        failures.add(name, Refused(f"no {name}"))
    assert [name for name, _ in failures.reasons(20)] == ["films", "films 2", "notes", "photos"]
    assert [name for name, _ in failures.reasons(2)] == ["films", "films 2"]
    assert not Failures().reasons(20)
    failures.errors.insert(0, ("films", Conflict("there is a file")))
    assert failures.reasons(1)[0][1].message == "there is a file"
