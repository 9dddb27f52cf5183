"""Stories in which owners ask for more copies and for fewer, and silent homes' copies are made anew: none goes that
somebody counts on."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import pytest
from simulation.disks import Care
from simulation.homes import Home, Life
from simulation.storage_story import StorageStory

from collective.catalog import DataStore, datastores, holdings
from collective.catalog.retention import surplus_copies
from collective.core.errors import CollectiveError
from collective.transfer.replicas.rebalancing import Rebalancer

__all__ = ["SurplusStory", "forget_to_state_what_is_given_up"]

MOST_COPIES = 4


class SurplusStory(StorageStory):
    """The same homes and disks; each owner changes its mind about the number of copies."""

    def _choose_acts(self) -> list[Callable[[], None]]:
        return [*super()._choose_acts(), *[self._ask_for_copies] * 5, *[self._carry_copies] * 4]

    def _ask_for_copies(self) -> None:
        home = self.mishaps.somebody()
        if home is None:
            return
        replicas = self.random.randint(1, MOST_COPIES)
        self._ask(home, lambda: datastores.create_datastore(home.catalog.writer, self._path(home), 0, replicas, {}))
        self.mishaps.log(f"{home.label} asks for {replicas} copies")

    def care(self, life: Life) -> Care:
        care = super().care(life)
        care.deletion.in_step = lambda: self._in_step(life)
        return care

    def _in_step(self, life: Life) -> frozenset[str]:
        states = life.gossiping.states().items()
        return frozenset(domain for domain, state in states if state.connected and state.caught_up)

    async def _live_on(self, life: Life, days: int) -> None:
        def choose(store: DataStore, version: bytes, size_bytes: int, writer: str, holes_bytes: int) -> Sequence[str]:
            return [writer, store.owner, *store.hosts]

        silent = {domain for domain, state in life.gossiping.states().items() if not state.connected}
        gone = frozenset(domain for domain in sorted(silent) if self.random.random() < 0.5)  # for long enough
        again = Rebalancer(life.catalog, choose, lambda: self._in_step(life), gone=lambda: gone, silent=silent)
        with suppress(CollectiveError):
            if await again.tick(life.clock.monotonic()):
                life.notifier.notify()
        await super()._live_on(life, days)

    def _kept_by(self, home: Home) -> str:
        return (
            f"(v.writer = '{home.domain}' OR EXISTS (SELECT 1 FROM placements p WHERE p.feed_id = v.feed_id"
            f" AND p.version_id = v.version_id AND p.domain = '{home.domain}'))"
        )

    def _check_disks(self) -> None:
        """In the end all ask for many copies, and have them; for one, so that most of them go; and for many again."""
        self._have_copies(MOST_COPIES)
        self._have_copies(1)
        super()._check_disks()
        self._have_copies(MOST_COPIES)
        self._check_bytes()

    def _have_copies(self, replicas: int) -> None:
        for home in self.homes[:4]:
            self._ask(
                home,
                partial(partial(datastores.create_datastore, home.catalog.writer), self._path(home), 0, replicas, {}),
            )
        self.street.run(3)
        for home in self.homes:
            assert home.life is not None
            home.life.spawn(self._live_on(home.life, 1), "days", told=True)
        self.street.run(3)
        for home in self.homes:
            self._wait_for(home, lambda care: care.take_copies())
        self.street.run(3)


def forget_to_state_what_is_given_up(patch: pytest.MonkeyPatch) -> None:
    """A planted mistake: the owner counts on the copy again when more are asked for. The comparison with the disk
    would mend that, so it looks at placed copies only."""
    patch.setattr(surplus_copies, "lose", lambda writer, versions: None)
    patch.setattr(holdings, "_KEPT_HERE", holdings.PLACED_HERE)
