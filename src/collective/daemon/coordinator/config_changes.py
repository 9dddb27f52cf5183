"""Finds settings that are not in force: at the coordinator's start, and when the file is edited later."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509

from collective.admission import open_home_keys
from collective.catalog import Catalog
from collective.catalog.feeds.rollback_check import unknown_excuses
from collective.catalog.queries.reader import Reader
from collective.catalog.retention.running_time import absent_seconds
from collective.core.address import FederatedAddress, parse_pattern
from collective.core.errors import CollectiveError, Misconfigured
from collective.core.file_lookup import exists
from collective.core.mount_table import real_directory
from collective.core.printable import quote
from collective.daemon.config import CoordinatorConfig, DataStoreConfig, config_warnings
from collective.daemon.config_notify import MediaServerConfig
from collective.daemon.coordinator.context import CoordinatorSettings, HomeContext
from collective.daemon.coordinator.maintenance import datastores_to_make
from collective.daemon.home import Home
from collective.health import Finding
from collective.health.expected_absence import parse_machine_names
from collective.identity import load_certificate
from collective.net.endpoints import is_loopback, parse_host_port
from collective.wire import feed_pb2


@dataclass
class ConfigChanges:
    """Compares the file with `config`, which the coordinator started with; reads it only when it was written."""

    home: Home
    config: CoordinatorConfig
    catalog: Catalog
    _written: tuple[int, int] | None = None
    _found: list[Finding] = field(default_factory=list)
    _servers: Sequence[MediaServerConfig] = ()  # as a mount would read them now

    def findings(self) -> Iterator[Finding]:
        """What the owner should know."""
        try:
            state = self.home.config_path.stat()
            written = (state.st_mtime_ns, state.st_size)
        except OSError:
            written = (0, 0)
        if written != self._written:
            self._written, self._found = written, list(self._compare())
            with suppress(Misconfigured):  # `_compare` reports it
                self._servers = [server for server in self.home.media_servers() if server.mount]
        yield from self._found
        if self._servers:
            yield from _notify_notes(self._servers, self.home)
        if exists(self.home.identity):
            try:
                open_home_keys(self.home.identity)
            except Misconfigured as error:  # such as a mode that `chmod -R` made too wide
                yield _will_not_start(error, "identity")
        if not self.catalog.writer.own_feed_is_unverified():  # else they are made at a later start
            for wanted in datastores_to_make(self.catalog.reader, self.config.datastores):
                yield Finding(
                    "warning",
                    f"the DataStore {wanted.path}, which the configuration names, could not be made",
                    f"collective datastore create {quote(wanted.path)} says why; or change or remove it in"
                    " config.json, DATASTORE_MEDIA or DATASTORE_BACKUP",
                    "datastore-unmade",
                    wanted.path,
                )

        unknown = dict.fromkeys(self._unknown_machines(), "alerts.not_always_on")
        for peer in self.config.network.peers:
            if not any(map(peer.names, self.catalog.reader.active_domains() - {self.catalog.own_domain})):
                unknown[peer.member] = "network.peers"
        for name, key in unknown.items():
            yield Finding(
                "note",
                f"the configuration names {name} in {key}, and nothing here is called so",
                "collective status lists the members and storage nodes",
                "config-name",
                name,
            )

    def _unknown_machines(self) -> Iterator[str]:
        """Names in `alerts.not_always_on` that match no member or node: a typo would cause an alert at night."""
        own = FederatedAddress("coord", self.catalog.own_domain)
        known = set(absent_seconds(self.catalog.writer))
        for member in self.catalog.reader.members():
            known |= {member.domain, *(node.address for node in (member.record.nodes if member.record else ()))}
        for name in self.config.alerts.not_always_on:
            if not known & parse_machine_names([name], own, self.catalog.reader.federation_domain()):
                yield name

    def _compare(self) -> Iterator[Finding]:
        try:
            is_same = self.home.config() == self.config
        except Misconfigured as error:
            yield _will_not_start(error, "config")
            return
        if not is_same:
            yield Finding(
                "note",
                f"{self.home.config_path} was changed, and the coordinator uses what it said before",
                "restart the coordinator",
                "config",
            )


def _will_not_start(error: Misconfigured, kind: str) -> Finding:
    return Finding("warning", f"the coordinator will not start again: {error.message}", error.hint, kind)


def start_warnings(context: HomeContext) -> Iterator[str]:
    """A sentence for each setting that has no effect, contradicts the home's certificates, or locks members out."""
    yield from config_warnings(context.config)
    section, own = context.config.federation, context.own
    for key, said, true in (
        ("federation.domain", section.domain, own.federation_domain),
        ("federation.member_domain", section.member_domain, own.member_domain),
        ("coordinator.address", context.config.coordinator.address, str(own.address)),
    ):
        if said and said != true:
            yield f"{key} should be {true}, as in this home's certificate, which counts; it is {said}"
    if section.root_ca and (problem := _differs_from(context.root, section.root_ca)):
        yield f"federation.root_ca has no effect: {problem}; this home trusts {context.home.identity / 'root-ca.crt'}"
    members = [member.domain for member in context.catalog.reader.members() if not member.removed]
    if left_out := [domain for domain in members if not context.trust.is_trusted(domain)]:
        yield f"this home does not deal with {', '.join(left_out)}: federation.trusted_domains does not name them"
    for word in unknown_excuses(context.catalog.writer):
        yield f"--without {word} names no member that this home waits for: `collective status` lists those"
    yield from _listening_warnings(context, context.settings)
    yield from _datastore_warnings(context.catalog.reader, context.config.datastores)


def _datastore_warnings(reader: Reader, configured: Iterable[DataStoreConfig]) -> Iterator[str]:
    """The configuration only creates DataStores. What it says about one that exists may be untrue."""
    stores = {store.path: store for store in reader.own_datastores()}
    for wanted in configured:
        if not wanted.is_owned_by(reader.own_domain) or (store := stores.get(wanted.path.encode())) is None:
            continue
        said = {(str(parse_pattern(one.subject)), right.upper()) for one in wanted.permissions for right in one.rights}
        grants = reader.grants(store.feed_id)
        given = {(one.subject, feed_pb2.Right.Name(right)) for one in grants for right in one.rights}
        differs = {
            "strategy": wanted.strategy and feed_pb2.Strategy.Value(wanted.strategy.upper()) != store.strategy,
            "replicas" if wanted.cross_member else "cross_member": wanted.copies not in (0, store.replicas),
            "permissions": "permissions" in wanted.model_fields_set and said != given,
        }
        if keys := ", ".join(key for key, is_different in differs.items() if is_different):
            yield (
                f"{wanted.path} exists and differs from the configuration ({keys}), which only creates DataStores:"
                " change it with `collective datastore set`, `grant` or `revoke`"
            )


def _differs_from(root: x509.Certificate, named: str) -> str:
    """Why the named file is not this root certificate; "" when it is."""
    try:
        return "" if load_certificate(Path(named)) == root else f"{named} is the root certificate of another federation"
    except CollectiveError as error:
        return error.message


def _listening_warnings(context: HomeContext, settings: CoordinatorSettings) -> list[str]:
    """A warning when others are given addresses outside of this machine, and it listens on loopback alone."""
    endpoints = context.config.network.endpoints or ()
    advertised = [end.address for end in endpoints if not is_loopback(parse_host_port(end.address)[0])]
    if not advertised or not is_loopback(parse_host_port(settings.listen)[0]):
        return []
    return [
        f"other members call {advertised[0]} (network.endpoints), but this home listens on {settings.listen}"
        " alone: unless something forwards calls there, start it with --federation or set coordinator.listen"
    ]


def _notify_notes(servers: Iterable[MediaServerConfig], home: Home) -> Iterator[Finding]:
    """Media servers that none of the running mounts notifies."""
    mounted = {Path(row["directory"]) for row in home.read_mounts(in_any_container=True)}
    for server in servers if mounted else ():
        named = Path(server.mount).absolute()
        is_inside = not mounted.isdisjoint(named.parents)  # resolving that would wait for a mount that hangs
        if is_inside or real_directory(named) not in mounted:
            what = f"{server.type} is not notified of new files: nothing is mounted at {server.mount}"
            mend = f"correct its `mount` in `notify`; there are mounts at {', '.join(sorted(map(str, mounted)))}"
            yield Finding("note", what, mend, "notify-unmounted", server.type)
