"""The simulation can fail: bugs planted on purpose are found."""

from pathlib import Path

import pytest
from simulation.bugs import BUGS, FOUND_BY
from simulation.ledgers import Template
from simulation.story import Story, StoryFailed

SEEDS = 1000
ALL_BUT = 1  # of twenty


def first_failing(template: Template, room: Path, seeds: range) -> tuple[int, str] | None:
    """The first seed whose story fails and what it says; None when all end well."""
    for seed in seeds:
        try:
            Story(seed, template, room / str(seed)).run()
        except StoryFailed as failure:
            return seed, str(failure).splitlines()[0]
    return None


@pytest.mark.long
@pytest.mark.parametrize("name", FOUND_BY)
def test_a_planted_bug_is_found_again(
    name: str, template: Template, room: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By the seed that found it; without the bug the same story ends well (test_stories runs it too)."""
    BUGS[name](monkeypatch)
    with pytest.raises(StoryFailed) as caught:
        Story(FOUND_BY[name], template, room / name).run()
    assert not caught.value.is_mismatch, "the bug does not fit the code that it is planted in"
    print(f"{name}: {str(caught.value).splitlines()[0]}")


@pytest.mark.byhand
@pytest.mark.timeout(4 * 3600)
def test_nineteen_of_twenty_planted_bugs_are_found(template: Template, room: Path) -> None:
    """Every bug is hunted from the first seed on, for a thousand at most."""
    assert len(BUGS) >= 20
    missed = []
    for name, plant in BUGS.items():
        with pytest.MonkeyPatch.context() as patch:
            plant(patch)
            found = first_failing(template, room / name, range(SEEDS))
        print(f"{name}: {found[1] if found else f'not within {SEEDS} seeds'}", flush=True)
        if found is None:
            missed.append(name)
    assert len(missed) * 20 <= len(BUGS) * ALL_BUT, f"not found: {missed}"
