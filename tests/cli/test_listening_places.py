"""`coordinator --listen --lane`: what is left out follows from the first."""

import pytest

from collective.cli.coordinator import _beside


@pytest.mark.parametrize(
    ("listen", "given", "place"),
    [
        ("0.0.0.0:8001", "", "0.0.0.0:8002"),
        ("0.0.0.0:8011", "192.168.1.10", "192.168.1.10:8012"),
        ("[::]:8001", "[fd00::1]", "[fd00::1]:8002"),
        ("127.0.0.1:0", "", "127.0.0.1:0"),
        ("0.0.0.0:8001", "0.0.0.0:9000", "0.0.0.0:9000"),
    ],
)
def test_a_lane_without_a_port_gets_the_next(listen: str, given: str, place: str) -> None:
    """Not the port of calls, which is taken."""
    assert _beside(listen, 1, given) == place
