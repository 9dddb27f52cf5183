"""Seeds for the simulation: `--seeds N` runs N of them, `--seed K` replays one."""

import gc
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from simulation.bugs import FOUND_BY
from simulation.ledgers import Template
from support.seeds import seeds

SEEDS_BY_DEFAULT = 2
SEEDS_IN_CI = 52  # in its long part; of the planted bugs that a thousand find, all but two are found by these
MEMORY = Path("/dev/shm")  # databases and kept heads lie here: what is synced a thousand times costs nothing


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seeds", type=int, default=None, help="how many seeds the simulation runs")
    parser.addoption("--seed", type=int, default=None, help="the one seed to replay")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames and metafunc.function.__name__ == "test_a_story_ends_well":
        one = metafunc.config.getoption("--seed", default=None)
        count = metafunc.config.getoption("--seeds", default=None)
        if one is not None:
            metafunc.parametrize("seed", [one])
        elif count is not None:
            metafunc.parametrize("seed", range(count))
        else:
            metafunc.parametrize("seed", seeds(SEEDS_BY_DEFAULT, SEEDS_IN_CI, FOUND_BY.values()))


@pytest.fixture(scope="session")
def template() -> Iterator[Template]:
    """Made once per process: keys and certificates take longer than a story."""
    with tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as folder:
        yield Template(Path(folder) / "federation")


@pytest.fixture
def room(template: Template) -> Iterator[Path]:
    """A folder for one test, in memory where there is such a place."""
    gc.collect()  # a seed leaves cycles of tasks and catalogues; in the middle of the next they would cost twice
    folder = template.root.parent / "room"
    folder.mkdir()
    yield folder
    shutil.rmtree(folder)
