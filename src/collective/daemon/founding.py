"""Makes homes: the first member of a new federation, and one that a bundle admits."""

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from collective.admission import found_federation, join_with_bundle, make_join_request
from collective.chunks.disk import MARKER
from collective.core.address import named_member, validate_domain
from collective.core.clock import Clock
from collective.core.errors import Misconfigured
from collective.core.file_lookup import exists
from collective.daemon.config import CoordinatorConfig, save_config
from collective.daemon.home import Home
from collective.daemon.home_folder import bucket_of
from collective.identity import ensure_private_directory
from collective.wire import admission_pb2, feed_pb2

DEFAULT_DATASTORES = ((b"/media", feed_pb2.MEDIA, 2), (b"/backups", feed_pb2.BACKUP, 3))


@dataclass(frozen=True)
class Reachability:
    """How other homes are to reach a new one. `endpoints` None: at its machine's own addresses."""

    endpoints: Sequence[feed_pb2.Endpoint] | None = None
    open_ports: bool = False

    def settings(self) -> dict[str, object]:
        """As the section `network` of the configuration."""
        named = [{"type": end.type, "address": end.grpc, "lane": end.lane} for end in self.endpoints or ()]
        return {"endpoints": None if self.endpoints is None else named, "open_ports": self.open_ports}


def configure(made: Home, federation: str, member: str, reach: Reachability, peers: Iterable[str] = ()) -> None:
    """Write the first settings of a home that is `being_made`, over those that its owner has prepared. `peers` are the
    members that it knows how to reach; all names are domains."""
    sections = {
        "federation": {"domain": federation, "member_domain": member},
        "network": reach.settings(),
        "coordinator": {"address": f"coord@{member}", "bootstrap_peers": [f"coord@{peer}" for peer in peers]},
    }
    save_config(made.config_path, CoordinatorConfig.model_validate(sections), over=Home(made.path.parent).config_path)


def found_home(
    home: Home,
    clock: Clock,
    federation: str,
    member: str,
    reach: Reachability,
    datastores: Iterable[tuple[bytes, feed_pb2.Strategy.ValueType, int]],
    root_directory: Path | None = None,
) -> None:
    """Make the first home of a federation; both are named by their domains. `root_directory`: of a root authority that
    exists. Raises: Misconfigured when there is a home."""
    with home.being_made() as made:
        endpoints, opener = reach.endpoints or [], made.catalog_opener(clock)
        found_federation(made.identity, federation, member, endpoints, clock.wall(), opener, root_directory, datastores)
        configure(made, federation, member, reach)


def request_bundle(home: Home, member: str, reach: Reachability) -> bytes:
    """The request that a bundle answers; the home keeps `reach` in its settings. Raises: Misconfigured, Refused."""
    home.check_unused()
    ensure_private_directory(home.path)
    request = make_join_request(home.identity, member, reach.endpoints or [])
    save_config(
        home.config_path, CoordinatorConfig.model_validate({"network": reach.settings()}), over=home.config_path
    )
    return request.SerializeToString()


def admitted_home(
    home: Home, clock: Clock, raw: bytes, reach: Reachability, met: Iterable[tuple[str, feed_pb2.Endpoint]] = ()
) -> admission_pb2.Bundle:
    """Make the home that a bundle admits, and return what that says. `met`: where members have answered already.

    Raises: Corrupt, Refused, Misconfigured.
    """
    with home.being_made() as made:
        bundle = join_with_bundle(made.identity, raw, reach.endpoints or [], clock.wall(), made.catalog_opener(clock))
        peers = {bundle.issuer_domain: list(bundle.issuer_endpoints)}
        for domain, endpoint in met:
            peers.setdefault(domain, []).append(endpoint)
        configure(made, bundle.federation_domain, bundle.member_domain, reach, peers)
        made.save_peers(peers)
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
    if exists(Path(storage_place, MARKER)):
        raise Misconfigured(
            f"there is no home at {home.path}, but {storage_place} has the storage of one",
            "mount the disk on which the home lies; for a new home give another STORAGE_PATH",
        )
    named = any(environment.get(name) for name in ("DATASTORE_MEDIA", "DATASTORE_BACKUP"))
    federation_domain = validate_domain(domain)
    member_domain = named_member(member, federation_domain)
    found_home(home, clock, federation_domain, member_domain, Reachability(), () if named else DEFAULT_DATASTORES)
    return member_domain
