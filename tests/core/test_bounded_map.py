"""A map that forgets."""

from collective.core.bounded_map import BoundedMap


def test_what_was_set_the_longest_ago_goes_first() -> None:
    known = BoundedMap[str, int](2)
    known["film"], known["song"] = 1, 2
    known["film"] = 3  # set again: it is the newest
    assert known.get("song") == 2
    known.setdefault("photo", 4)
    assert list(known.items()) == [("film", 3), ("photo", 4)]
    assert known.pop("film") == 3
    known["song"] = 5
    assert list(known) == ["photo", "song"]
