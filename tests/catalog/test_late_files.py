"""An owner's last entries reach the adopter of her DataStore after the adoption."""

from __future__ import annotations

import pytest
from catalog.test_adopting import BOB, World
from support.catalogs import put, tree_of

from collective.catalog import late_files
from collective.catalog.late_files import adopt_late_files, late_folder_name, own_outdated_adoption
from collective.catalog.purge import awaited_adopter
from collective.health.rollback_status import late_file_findings


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_late_files_are_reported_kept_and_adopted_beside_the_others(tmp_path, monkeypatch, is_interrupted) -> None:
    monkeypatch.setattr(late_files, "NAMES_AT_ONCE", 2)
    world = World(tmp_path)
    bob, carol, homes = world.bob, world.carol, world.federation.catalogs
    put(world.alice, b"/media/films/list", b"her last")
    put(world.alice, b"/media/new/deep/note", b"note")
    put(world.alice, b"/media/new/deep/other", b"other")
    world.federation.exchange("alice", "carol")
    del homes["carol"]
    world.remove_alice()
    new = world.adopt(bob)
    put(bob, b"/media/new", b"his")
    assert not list(late_file_findings(bob.writer))

    homes["carol"] = carol
    world.federation.sync()
    old, before = bob.reader.store(world.old.feed_id), tree_of(bob).keys()
    assert [finding.kind for finding in late_file_findings(bob.writer)] == ["late-files"]
    assert awaited_adopter(carol.writer, old, {BOB}) == BOB
    if is_interrupted:
        next(adopt_late_files(bob.writer, old, new))
    list(adopt_late_files(bob.writer, old, own_outdated_adoption(bob.writer, old)))
    world.federation.sync()

    top, tree = b"/media/" + late_folder_name(old, new), carol.reader.tree
    expected = {
        b"/media/films/list": b"small",
        b"/media/new": b"his",
        top + b"/films/list": b"her last",
        top + b"/new/deep/note": b"note",
        top + b"/new/deep/other": b"other",
    }
    assert {path: tree.content(tree.resolve(path)).data for path in expected} == expected
    assert len(tree_of(carol).keys() - before) == 3 + 4, "files and folders"
    assert not list(late_file_findings(bob.writer))
    assert awaited_adopter(carol.writer, old, {BOB}) is None
