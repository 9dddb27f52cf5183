"""Who may do what, as `datastore show` lists it."""

from collective.cli.datastore_rights import access_lines
from collective.wire import control_pb2, feed_pb2

READ, WRITE = feed_pb2.READ, feed_pb2.WRITE
TO_COME = 4_000_000_000_000


def _lines(*grants):
    return list(access_lines(control_pb2.DataStoreInfo(path=b"/media", grants=grants)))


def _grant(subject, rights, path=b"/media", until=0):
    return feed_pb2.Grant(subject=subject, rights=rights, path=path, valid_until_milliseconds=until)


def test_a_right_that_two_grants_give_is_listed_once():
    """The rights of one subject stand together, however many grants gave them."""
    lines = _lines(_grant("bob@m", [READ]), _grant("bob@m", [READ, WRITE]), _grant("carol@m", [READ]))
    assert lines == ["bob@m may read,write", "carol@m may read"]


def test_the_latest_end_of_a_right_counts():
    """A grant without an end outlasts one that has an end, whichever was given first."""
    limited, unlimited = _grant("bob@m", [READ, WRITE], until=TO_COME), _grant("bob@m", [READ])
    for grants in ((limited, unlimited), (unlimited, limited)):
        lines = sorted(_lines(*grants))
        assert lines[0] == "bob@m may read"
        assert lines[1].startswith("bob@m may write until 2096-")
    assert len(_lines(limited, _grant("bob@m", [READ, WRITE], until=TO_COME + 86_400_000))) == 1


def test_a_right_in_a_folder_is_listed_with_the_folder():
    """It says less than the same right in the whole DataStore."""
    assert _lines(_grant("bob@m", [READ]), _grant("bob@m", [WRITE], b"/media/in")) == [
        "bob@m may read",
        "bob@m may write in /media/in",
    ]


def test_a_right_that_was_passed_on_names_its_giver_and_hides_no_end() -> None:
    bob, given = "bob@m.collective", {"path": b"/media", "rights": [feed_pb2.READ]}
    grants = [
        feed_pb2.Grant(subject=bob, granted_by="coord@alice.m.collective", valid_until_milliseconds=1 << 41, **given),
        feed_pb2.Grant(subject=bob, granted_by="coord@bob.m.collective", **given),
    ]
    own, passed_on = access_lines(control_pb2.DataStoreInfo(path=b"/media", owner="alice@m.collective", grants=grants))
    assert own.startswith(f"{bob} may read until 2039")
    assert passed_on == f"{bob} may read, while {bob} may share it"
