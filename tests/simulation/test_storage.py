"""Deletion held against random histories: nothing that is needed goes, and what nothing needs does."""

from pathlib import Path

import pytest
from simulation.ledgers import Template
from simulation.storage_bugs import FOUND_BY, STORAGE_BUGS
from simulation.storage_story import StorageStory
from simulation.story import StoryFailed


@pytest.mark.long
@pytest.mark.parametrize("seed", sorted({*range(6), *FOUND_BY.values()}))
def test_disks_keep_what_is_needed_and_nothing_else(seed: int, template: Template, room: Path) -> None:
    """Files come and go, days pass, homes crash, part, and wake up with older databases."""
    StorageStory(seed, template, room / str(seed)).run()


@pytest.mark.long
@pytest.mark.parametrize("name", FOUND_BY)
def test_a_mistake_in_the_rule_is_found(
    name: str, template: Template, room: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By the seed that found it first."""
    STORAGE_BUGS[name](monkeypatch)
    with pytest.raises(StoryFailed) as caught:
        StorageStory(FOUND_BY[name], template, room / name).run()
    assert not caught.value.is_mismatch, "the bug does not fit the code that it is planted in"
