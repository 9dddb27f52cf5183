"""`node --label`: what is known of a machine."""

import pytest
from click.testing import CliRunner

from collective.cli.node import node, parse_labels


def test_a_label_that_is_no_pair_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    """Otherwise `--label ssd` would be ignored, and nobody would know."""
    assert parse_labels(["ssd", "Type = SSD", "bandwidth=10Gbit/s"]) == {"type": "SSD", "bandwidth": "10Gbit/s"}
    assert "--label ssd has no effect: write KEY=VALUE" in capsys.readouterr().err


def test_options_for_a_node_are_refused_where_none_is_started() -> None:
    found = CliRunner().invoke(node, ["--storage", "1TB", "--label", "type=ssd", "list"])
    assert found.exit_code == 2
    assert "--storage, --label is for a node that is started, not for `list`" in found.output
