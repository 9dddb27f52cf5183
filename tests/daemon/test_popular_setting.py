"""`cache_popular` in a home's configuration."""

from functools import partial
from types import SimpleNamespace
from typing import cast

from collective.catalog import DataStore
from collective.daemon.config import DataStoreConfig
from collective.daemon.coordinator.storage import keeps_popular_files


def test_popular_files_are_kept_of_the_datastores_that_the_configuration_names() -> None:
    """Of a friend's too, and under a name that it was given later."""
    stores = (
        DataStoreConfig(path="/media/films", cache_popular=True),
        DataStoreConfig(path="/shows", owner="bob", cache_popular=True),
        DataStoreConfig(path="/photos"),
    )
    wanted = partial(keeps_popular_files, stores)

    def store(path: bytes, owner: str, **metadata: str) -> DataStore:
        return cast(DataStore, SimpleNamespace(path=path, owner=f"{owner}.media.collective", metadata=metadata))

    assert wanted(store(b"/media/films", "alice"))
    assert wanted(store(b"/cinema", "alice", made_at="/media/films"))
    assert wanted(store(b"/cinema", "alice", made_at="/first", was_at="/media/films\n/third"))
    assert wanted(store(b"/shows", "bob"))
    assert not wanted(store(b"/shows", "carol"))
    assert not wanted(store(b"/photos", "alice"))
