"""Makes homes: the first member of a new federation, and one that a bundle admits."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from collective.admission import found_federation, join_with_bundle
from collective.chunks.disk import MARKER
from collective.core.address import named_member, validate_domain
from collective.core.clock import Clock
from collective.core.errors import Misconfigured
from collective.daemon.config import new_config, save_config
from collective.daemon.home import Home
from collective.daemon.home_folder import bucket_of
from collective.wire import admission_pb2, feed_pb2

DEFAULT_DATASTORES = ((b"/media", feed_pb2.MEDIA, 2), (b"/backups", feed_pb2.BACKUP, 3))


def found_home(
    home: Home,
    clock: Clock,
    federation_domain: str,
    member_domain: str,
    endpoints: Sequence[feed_pb2.Endpoint] | None = None,
    datastores: Iterable[tuple[bytes, feed_pb2.Strategy.ValueType, int]] = DEFAULT_DATASTORES,
    *,
    root_directory: Path | None = None,
    open_ports: bool = False,
) -> None:
    """Make the home. `root_directory`: of a root authority that exists. Raises: Misconfigured when there is a home."""
    with home.being_made() as made_home:
        found_federation(
            made_home.identity,
            federation_domain,
            member_domain,
            endpoints or [],
            clock.wall(),
            made_home.catalog_opener(clock),
            root_directory,
            tuple(datastores),
        )
        config = new_config(federation_domain, member_domain, endpoints, open_ports=open_ports)
        save_config(made_home.config_path, config, over=home.path / "config.json")


def admitted_home(
    home: Home,
    clock: Clock,
    raw: bytes,
    endpoints: Sequence[feed_pb2.Endpoint] | None,
    met: Mapping[str, Iterable[feed_pb2.Endpoint]] | None = None,
    *,
    open_ports: bool = False,
) -> admission_pb2.Bundle:
    """Make the home that a bundle admits, and return what that says. `met`: where members have answered already.

    Raises: Corrupt, Refused, Misconfigured.
    """
    with home.being_made() as made_home:
        opener = made_home.catalog_opener(clock)
        bundle = join_with_bundle(made_home.identity, raw, endpoints or [], clock.wall(), opener)
        peers = {bundle.issuer_domain: list(bundle.issuer_endpoints)}
        for domain, places in (met or {}).items():
            peers.setdefault(domain, []).extend(places)
        config = new_config(
            bundle.federation_domain, bundle.member_domain, endpoints, list(peers), open_ports=open_ports
        )
        save_config(made_home.config_path, config, over=home.path / "config.json")
        made_home.save_peers(peers)
    return bundle


def found_by_environment(
    home: Home, clock: Clock, storage_place: str, environment: Mapping[str, str] = os.environ
) -> str:
    """Make the home that a container's variables describe, where there is none. Its member's domain, "" when nothing
    was made. DataStores that variables name are made when the coordinator starts, and are the only ones then.

    Raises: Misconfigured when the storage is that of another home, or a bucket, which may be: where this one's disk is
    not mounted, a new library would show as an empty one, and give up what the old one stored.
    """
    domain, member = environment.get("FEDERATION_DOMAIN", ""), environment.get("MEMBER_DOMAIN", "")
    if home.is_made or not domain or not member:
        return ""
    if bucket_of(storage_place)[0]:
        raise Misconfigured(
            f"there is no home at {home.path}, and {storage_place} may have the storage of one",
            f"mount the disk on which the home lies; for a new one: collective federation init --domain {domain}"
            f" --member {member}",
        )
    if Path(storage_place, MARKER).exists():
        raise Misconfigured(
            f"there is no home at {home.path}, but {storage_place} has the storage of one",
            "mount the disk on which the home lies; for a new home give another STORAGE_PATH",
        )
    named = any(environment.get(name) for name in ("DATASTORE_MEDIA", "DATASTORE_BACKUP"))
    federation_domain = validate_domain(domain)
    member_domain = named_member(member, federation_domain)
    found_home(home, clock, federation_domain, member_domain, datastores=() if named else DEFAULT_DATASTORES)
    return member_domain
