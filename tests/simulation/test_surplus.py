"""Numbers of copies changed again and again in random histories: no copy goes that somebody counts on."""

from pathlib import Path

import pytest
from simulation.ledgers import Template
from simulation.story import StoryFailed
from simulation.surplus_story import SurplusStory, forget_to_state_what_is_given_up


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_surplus_copies_go_and_no_others(seed: int, template: Template, room: Path) -> None:
    SurplusStory(seed, template, room / str(seed)).run()


@pytest.mark.long
def test_a_mistake_in_giving_up_copies_is_found(
    template: Template, room: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forget_to_state_what_is_given_up(monkeypatch)
    with pytest.raises(StoryFailed, match="counts as a holder and lacks"):
        SurplusStory(0, template, room).run()
