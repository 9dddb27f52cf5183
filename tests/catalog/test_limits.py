"""What an owner sets for a DataStore: it counts at every home, and homes that know none of it go on."""

import pytest
from support.catalogs import TestFederation

from collective.catalog import Catalog, datastores
from collective.catalog.limits import DAY_SECONDS
from collective.core.errors import Refused
from collective.wire import control_pb2, feed_pb2


def test_what_an_owner_sets_is_known_at_every_home(federation: TestFederation) -> None:
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    wanted = control_pb2.DataStoreLimits(
        keep_seconds=7 * DAY_SECONDS,
        keep_versions=3,
        append_only=True,
        quota_bytes=1000,
        member_quotas={bob.own_domain: 100},
    )
    made = datastores.configure_datastore(
        alice.writer, control_pb2.CreateDataStoreRequest(path=b"/media", limits=wanted)
    )
    federation.sync()
    known = bob.reader.store(made.feed_id).limits
    assert known == alice.reader.store(made.feed_id).limits
    assert (known.keep_seconds, known.keep_versions, known.append_only) == (7 * DAY_SECONDS, 3, True)
    assert (known.quota_bytes, known.member_quotas) == (1000, {bob.own_domain: 100})


def test_what_is_not_given_stays_and_a_quota_of_none_is_taken_away(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    first = control_pb2.DataStoreLimits(keep_seconds=DAY_SECONDS, quota_bytes=5, member_quotas={"a.b.c": 1, "d.b.c": 2})
    datastores.configure_datastore(alice.writer, control_pb2.CreateDataStoreRequest(path=b"/media", limits=first))
    then = control_pb2.DataStoreLimits(quota_bytes=0, member_quotas={"a.b.c": 0})
    limits = datastores.configure_datastore(
        alice.writer, control_pb2.CreateDataStoreRequest(path=b"/media", limits=then)
    ).limits
    assert (limits.keep_seconds, limits.quota_bytes, limits.member_quotas) == (DAY_SECONDS, 0, {"d.b.c": 2})


@pytest.mark.parametrize(("strategy", "days"), [(feed_pb2.MEDIA, 30), (feed_pb2.BACKUP, 90)])
def test_backups_are_kept_for_longer_by_default(federation: TestFederation, strategy: int, days: int) -> None:
    alice = federation.catalogs["alice"]
    assert (
        datastores.create_datastore(alice.writer, b"/some", strategy, 0, {}).limits.keep_seconds == days * DAY_SECONDS
    )


def test_a_time_beyond_all_bounds_is_refused(federation: TestFederation) -> None:
    alice: Catalog = federation.catalogs["alice"]
    with pytest.raises(Refused):
        datastores.configure_datastore(
            alice.writer,
            control_pb2.CreateDataStoreRequest(path=b"/some", limits=control_pb2.DataStoreLimits(keep_seconds=1 << 50)),
        )
