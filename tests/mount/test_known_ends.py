"""Where the kernel appends, when another mount appends to the same file."""

from collective.mount.files.handles import KnownEnds

INO, PAGE = 7, 4096


def test_an_append_at_an_end_that_the_kernel_had_before_is_one() -> None:
    """It was sent the new size and has not taken it: the record belongs behind the others, not over the first."""
    ends = KnownEnds()
    ends.opened(INO, 0)
    ends.set_known_size(INO, 7 * PAGE)
    assert ends.wrote(INO, 0, PAGE)
    assert ends.wrote(INO, PAGE, 2 * PAGE), "it still has not"
    assert ends.wrote(INO, 7 * PAGE, 8 * PAGE), "now it has"
    assert not ends.wrote(INO, 2 * PAGE, 3 * PAGE), "a page changed in a mapping"


def test_a_page_of_a_mapping_behind_a_cut_is_no_append() -> None:
    ends = KnownEnds()
    ends.opened(INO, PAGE)
    ends.cut(INO, 3 * PAGE)
    assert not ends.wrote(INO, PAGE, 2 * PAGE)
    assert ends.wrote(INO, 3 * PAGE, 4 * PAGE)
