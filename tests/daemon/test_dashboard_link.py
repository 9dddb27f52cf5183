"""The dashboard's secret and the links that have it."""

from pathlib import Path

import pytest

from collective.daemon import dashboard_link
from collective.daemon.dashboard_link import dashboard_links, dashboard_token, make_dashboard_token
from collective.daemon.home_folder import HomeFolder


def test_the_secret_is_the_owners_alone(tmp_path: Path) -> None:
    home = HomeFolder(tmp_path)
    assert dashboard_token(home) == ""
    first = make_dashboard_token(home)
    assert dashboard_token(home) == first
    assert [path.stat().st_mode & 0o777 for path in tmp_path.iterdir()] == [0o600]
    assert make_dashboard_token(home) != first


@pytest.mark.parametrize(
    ("address", "places"),
    [
        ("127.0.0.1:9090", ["127.0.0.1:9090"]),
        ("[fd00::1]:80", ["[fd00::1]:80"]),
        ("0.0.0.0:9091", ["192.0.2.4:9091", "100.64.0.9:9091"]),
    ],
)
def test_a_link_for_each_address(monkeypatch: pytest.MonkeyPatch, address: str, places: list[str]) -> None:
    monkeypatch.setattr(dashboard_link, "own_addresses", lambda host: [("lan", "192.0.2.4"), ("vpn", "100.64.0.9")])
    assert dashboard_links(address, "t") == [f"http://{place}/?token=t" for place in places]
