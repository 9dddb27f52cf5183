"""A home that has lost others' files and says nothing, at the end of random histories."""

from pathlib import Path

import pytest
from simulation.examined_story import ExaminedStory, believe_the_second_answer
from simulation.ledgers import Template
from simulation.story import StoryFailed


@pytest.mark.long
def test_owners_find_out_who_lost_their_files(template: Template, room: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """And nobody else is taken for one. With a mistake in the questions the same story fails."""
    ExaminedStory(1, template, room / "right").run()
    believe_the_second_answer(monkeypatch)
    with pytest.raises(StoryFailed, match="copies at bob, who has none"):
        ExaminedStory(1, template, room / "wrong").run()
