"""The configuration: the JSON files of a home and of a storage node, as checked values.

The docstrings of the keys, and the names of their types, become `docs/reference/configuration.md` (`bin/generate`).
A home has `config.json` in the coordinator's form; `--config FILE` names another file, or a node's. Environment
variables override the file, options of the command line override both. Unknown keys are errors. Settings without an
effect are reported (`config_warnings`).
"""

import json
import os
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AliasChoices, Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from collective.core.address import parse_pattern
from collective.core.errors import CollectiveError, Misconfigured
from collective.core.rate_schedule import parse_schedule
from collective.core.whole_files import replace_file
from collective.daemon.config_notify import AlertsSection, MediaServerConfig
from collective.daemon.config_source import Variable, merged_over, read_settings
from collective.daemon.config_values import (
    ComponentAddress,
    CoordinatorDataAddress,
    Count,
    Domain,
    FilePath,
    HostName,
    HttpPlace,
    NodeDataAddress,
    Place,
    Seconds,
    Section,
    SizeBytes,
    Word,
    datastore_path,
    member,
    parsed_by,
)
from collective.net.endpoints import parse_endpoint, parse_endpoints
from collective.net.paths.choice import PathRules


def _schedule(text: str) -> str:
    """The text as it is, once it is understood. Raises: Misconfigured."""
    parse_schedule(text)
    return text


MemberName = Annotated[str, "name or domain", parsed_by(member)]


class EndpointConfig(Section):
    """One address at which others reach this home. It may also be one text: `lan:192.168.1.10:8001`."""

    type: Literal["lan", "direct", "vpn"]
    """`lan`: in the home's own network; `direct`: from the internet; `vpn`: through Tailscale, WireGuard and the like.
    They are tried in this order."""
    address: str
    """HOST:PORT for calls (gRPC)."""
    lane: str = ""
    """HOST:PORT for data connections, if it is another one."""
    preference: int = Field(default=0, ge=-1000, le=1000)
    """Of several addresses of one type the highest is tried first."""

    @model_validator(mode="before")
    @classmethod
    def _parse(cls, value: Any) -> Any:
        """All ways to write an endpoint go through the one parser."""
        text = value
        if isinstance(value, dict):
            parts = [value.get("type"), value.get("address"), value.get("lane", "")]
            if not all(isinstance(part, str) for part in parts):
                return value  # the fields say what is missing
            text = f"{parts[0]}:{parts[1]}{parts[2] and ','}{parts[2]}"
        if not isinstance(text, str):
            return value
        try:
            endpoint = parse_endpoint(text)
        except CollectiveError as error:
            raise ValueError(error.message) from error
        more = value if isinstance(value, dict) else {}
        return {**more, "type": endpoint.type, "address": endpoint.address, "lane": endpoint.data_address}

    @model_serializer(mode="wrap")
    def _without_same_lane(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """A user who corrects `address` in the file must not leave the old one behind."""
        return {key: value for key, value in serialize(self).items() if (key, value) != ("lane", self.address)}


def _endpoint(text: str) -> str:
    """The text as it is, once it is understood. Raises: Misconfigured."""
    parse_endpoint(text)
    return text


class PeerConfig(Section):
    """An address of another home."""

    member: MemberName
    """Whose home it is."""
    endpoint: Annotated[str, "endpoint", parsed_by(_endpoint)]
    """Where it is reached, such as `alice.example.org:8001` or `lan:192.168.1.10:8001`."""

    def names(self, domain: str) -> bool:
        """Whether it is about the member with this domain."""
        return self.member in (domain, domain.partition(".")[0])


class NetworkSection(Section):
    """How other members reach this home, and this home them."""

    endpoints: tuple[EndpointConfig, ...] | None = None
    """The addresses that the other members are given. null: those that this machine has itself; an empty list: none."""
    peers: tuple[PeerConfig, ...] = ()
    """Addresses of other homes that are dialled beside those that they published: for a home that has a new address and
    cannot dial this one to say so."""
    mdns: bool | None = None
    """Announce this home on the local network, and look for members there. null: yes, unless the coordinator listens on
    loopback alone."""
    dns: bool = True
    """Look up the domain of a member that answers at none of its addresses. The name server learns that domain. Host
    names in addresses are looked up in any case."""
    open_ports: bool = False
    """Have the router open the coordinator's ports while it runs, so that homes elsewhere can connect (PCP, NAT-PMP or
    UPnP). `--open-ports`"""
    forward_rate: SizeBytes = 5_000_000
    """How many bytes per second this home passes on between others that cannot connect to each other. 0: none."""
    bwlimit: Annotated[str, "rate or timetable", parsed_by(_schedule)] = ""
    """How fast copies may leave this home, all together, such as `2M` (bytes per second), `20Mbit/s` or `08:00,512k
    23:00,off`, in the coordinator's time zone. Reading is not limited. `--bwlimit`"""
    prefer_local: bool = True
    """Reach other members in their own network first, then over the internet, then through a VPN. false: by the
    preferences that they gave their addresses alone."""
    fallback_enabled: bool = True
    """When a member does not answer over the first kind of path, use the next. false: that member is unreachable
    then."""

    def path_rules(self) -> PathRules:
        """What they mean for the choice of paths."""
        return PathRules(prefer_local=self.prefer_local, fallback=self.fallback_enabled)


class FederationSection(Section):
    """Which federation this home belongs to, and how it exchanges news with the other members."""

    domain: Domain = ""
    """The federation's domain, such as `media.collective`."""
    member_domain: Domain = ""
    """This home's domain, such as `alice.media.collective`."""
    root_ca: FilePath = ""
    """A root certificate to compare with the home's own, which is the one that counts; the coordinator warns when they
    differ."""
    enable_gossip: bool = True
    """Exchange changes and liveness with all members. With `false` the home contacts its `bootstrap_peers` alone, and
    still answers every member."""
    gossip_interval: Seconds = 30.0
    """How often two members compare their histories, to find what was missed. New changes are sent at once whatever
    this says."""
    gossip_fanout: Annotated[Count, Field(ge=1, le=16)] = Field(
        default=3, validation_alias=AliasChoices("gossip_fanout", "fanout")
    )
    """To how many members a home passes a new change on. Also accepted as `fanout`."""
    trusted_domains: tuple[Domain, ...] = ()
    """The members that this home deals with; without it, all. It neither answers nor calls the others, and gives them
    no copies. What they were granted they can still read at homes that hold copies."""
    federation_only: bool = False
    """Refuse short addresses at the command line: `alice` for `alice@media.collective`."""


class PermissionConfig(Section):
    """Rights of one member, or of all that match a pattern, in a DataStore."""

    subject: Annotated[str, "address or pattern", parsed_by(lambda text: str(parse_pattern(text.strip())))]
    """Who is granted the rights: `bob@media.collective`, or `*@media.collective` for every member."""
    rights: tuple[Annotated[Literal["read", "write", "delete", "share"], Word], ...]
    """What they may do. `share` lets them pass on the rights that they have."""
    valid_until: datetime | None = None
    """When the rights end; without it they do not."""


class DataStoreConfig(Section):
    """A DataStore that the coordinator creates at its start when it is missing, unless one of this member's was renamed
    or deleted at that path, or a stolen home that it succeeds has one there. Later changes are made by command; the
    log of a start warns of differences."""

    path: Annotated[str, "path in the library", parsed_by(datastore_path)]
    """Where it stands in the library, such as `/media/movies`."""
    owner: MemberName = ""
    """The member whose home creates it; without it, the home that reads this file."""
    strategy: Annotated[Literal["media", "backup", "hybrid", ""], Word] = ""
    """How copies are placed; without it, `backup` for paths that begin with `/backup`, else `media`."""
    replicas: Annotated[Count, Field(ge=0, le=16)] = 0
    """Copies of each file, in different homes. 0: the strategy's default, 2, `backup` 3."""
    cache_popular: bool = False
    """Keep files that this home's mounts read on two days whole on its own nodes, while a fifth of their space is free.
    Also for a friend's DataStore, with its `owner`."""
    cross_member: bool = True
    """Whether other homes get copies. `false`: none does, whatever `replicas` says."""
    permissions: tuple[PermissionConfig, ...] = ()
    """Rights that it is created with."""

    @property
    def copies(self) -> int:
        """How many are asked for, this home's own included; 0: the strategy's default."""
        return self.replicas if self.cross_member else 1

    def is_owned_by(self, domain: str) -> bool:
        """Whether the member with this domain is to make it."""
        return self.owner in ("", domain, domain.partition(".")[0])


class CoordinatorSection(Section):
    """The coordinator process: where it listens, and the storage it offers."""

    address: ComponentAddress = ""
    """The coordinator's own address. Its certificate is what counts; the coordinator warns when they differ."""
    bootstrap_peers: tuple[ComponentAddress, ...] = ()
    """Members to contact first, such as `coord@alice.media.collective`. One is enough."""
    storage_capacity: SizeBytes = 0
    """Run a storage node inside the coordinator, and offer this much space. 0: none. `--storage`"""
    pledge: SizeBytes | None = None
    """How much of that other homes may use; without it, all. `--pledge`"""
    storage_path: FilePath = ""
    """Folder for the stored data, or `s3://BUCKET/PREFIX`; without it, `storage` in the home. `--storage-path`"""
    listen: Place = ""
    """Where it accepts calls (gRPC); without it, `0.0.0.0:8001` with `--federation`, else `127.0.0.1:8001`.
    `--listen`"""
    lane: CoordinatorDataAddress = ""
    """Where it accepts data connections; without it, the port after `listen`. `--lane`"""
    http: HttpPlace = ""
    """Where it serves metrics and dashboard; without it, `127.0.0.1:9090`. `none`: nowhere. `--http`"""
    http_names: tuple[HostName, ...] = ()
    """Host names by which these pages may be asked for; addresses and `localhost` always work."""
    rereplicate_after: Seconds | None = 86400.0
    """When another home has not answered for so long, or gives no bytes, its copies of this home's files are made anew
    elsewhere. Only time in which this home reached another one counts. null: never."""
    snapshot_entries: Annotated[Count, Field(ge=10)] = 10_000
    """After how many entries, each of up to 1,024 changes, a DataStore's history is summed up in a snapshot, from which
    new members start."""


class PerformanceSection(Section):
    """Limits of one storage node. In a home's file: of the node inside the coordinator."""

    parallel_uploads: Annotated[Count, Field(ge=1, le=256)] | None = None
    """Chunks that are written at once. null: no limit."""
    parallel_downloads: Annotated[Count, Field(ge=1, le=256)] | None = None
    """Chunks that are read at once. null: no limit."""
    chunk_cache_size: SizeBytes | None = None
    """How much of what was read may stay in this machine's page cache. null: no limit."""
    enable_compression: bool = False
    """Has no effect: films, photos and what restic or borg write are compressed already."""

    @property
    def limits(self) -> tuple[int | None, int | None, int | None]:
        """As `NodeLimits` takes them."""
        return self.parallel_uploads, self.parallel_downloads, self.chunk_cache_size


class CoordinatorConfig(Section):
    """The settings of a home: `config.json`."""

    federation: FederationSection = FederationSection()
    datastores: tuple[DataStoreConfig, ...] = ()
    network: NetworkSection = NetworkSection()
    coordinator: CoordinatorSection = CoordinatorSection()
    performance: PerformanceSection = PerformanceSection()
    alerts: AlertsSection = AlertsSection()
    notify: tuple[MediaServerConfig, ...] = ()


class NodeSection(Section):
    """A separate storage node: its name, its coordinator and its disk."""

    address: ComponentAddress = ""
    """The node's own address, such as `node-02@alice.media.collective`."""
    coordinator: ComponentAddress = ""
    """Its coordinator's address. For readers of the file: the node's certificate is what counts."""
    storage_capacity: SizeBytes = 0
    """How much it may store. Required here or as `--storage`."""
    storage_path: FilePath = ""
    """Folder for the stored data, or `s3://BUCKET/PREFIX`; without it, `storage` in the node's home.
    `--storage-path`"""
    labels: dict[str, str] = Field(default_factory=dict)
    """What is known of the machine. `type` (`ssd`, `nvme`) and `bandwidth` (`10Gbit/s`) decide which node gets media
    files first; homes with the same `location` count as one place for backups. `--label`"""
    coordinator_endpoint: Place = ""
    """Where its coordinator accepts calls; without it, the node looks for it. `--coordinator`"""
    lane: NodeDataAddress = ""
    """Where it accepts data connections; without it, `127.0.0.1:8003`. `--lane`"""


class NodeConfig(Section):
    """The settings of a separate storage node: `node.json`."""

    node: NodeSection = NodeSection()
    performance: PerformanceSection = PerformanceSection()


def _whole_member_domain(text: str) -> str:
    """Raises: Misconfigured for a name alone."""
    if "." not in text:
        hint = f"add the federation's domain, as in {text}.media.collective"
        raise Misconfigured(f"{text!r} is not a domain: it needs at least one dot", hint)
    return text


COORDINATOR_VARIABLES = (
    Variable("FEDERATION_DOMAIN", ("federation", "domain")),
    Variable("MEMBER_DOMAIN", ("federation", "member_domain"), _whole_member_domain),
    Variable("GOSSIP_ENABLED", ("federation", "enable_gossip")),
    Variable("MDNS_ENABLED", ("network", "mdns")),
    Variable("DNS_DISCOVERY_ENABLED", ("network", "dns")),
    Variable("OPEN_PORTS", ("network", "open_ports")),
    Variable("STORAGE_CAPACITY", ("coordinator", "storage_capacity")),
    Variable("STORAGE_PATH", ("coordinator", "storage_path")),
    Variable("CACHE_SIZE", ("performance", "chunk_cache_size")),
    Variable("NETWORK_ENDPOINTS", ("network", "endpoints"), lambda text: [str(end) for end in parse_endpoints(text)]),
    Variable("DATASTORE_MEDIA", ("datastores",), lambda path: {"path": path, "strategy": "media"}, adds=True),
    Variable("DATASTORE_BACKUP", ("datastores",), lambda path: {"path": path, "strategy": "backup"}, adds=True),
)
NODE_VARIABLES = (
    Variable("NODE_ADDRESS", ("node", "address")),
    Variable("STORAGE_PATH", ("node", "storage_path")),
    Variable("STORAGE_CAPACITY", ("node", "storage_capacity")),
    Variable("CACHE_SIZE", ("performance", "chunk_cache_size")),
)


def load_coordinator_config(path: Path, environment: Mapping[str, str] = os.environ) -> CoordinatorConfig:
    """The coordinator's settings: file (may be missing), then variables. Raises: Misconfigured."""
    return read_settings(
        CoordinatorConfig,
        path,
        COORDINATOR_VARIABLES,
        environment,
        {"node": "this file is for a storage node: collective node --config FILE"},
    )


def load_node_config(path: Path | None, environment: Mapping[str, str] = os.environ) -> NodeConfig:
    """A node's settings: file (optional), then variables. Raises: Misconfigured."""
    return read_settings(
        NodeConfig,
        path,
        NODE_VARIABLES,
        environment,
        dict.fromkeys(
            ("federation", "datastores", "network", "coordinator"),
            "this file is for a home: collective coordinator --config FILE",
        ),
    )


def save_config(path: Path, config: CoordinatorConfig | NodeConfig, *, over: Path | None = None) -> None:
    """Write the settings that differ from the defaults, whole or not at all. `over`: a file whose other settings are
    kept, if it exists. Raises: Misconfigured when that is no JSON."""
    sections = config.model_dump(exclude_defaults=True, mode="json")
    text = json.dumps(merged_over(over, sections) if over else sections, indent=2, ensure_ascii=False)
    replace_file(path, text.encode() + b"\n")


def config_warnings(config: CoordinatorConfig | NodeConfig) -> list[str]:
    """A sentence for each key whose value asks for something that is not done."""
    if config.performance.enable_compression:
        why = "chunks are stored encrypted, and what is encrypted does not compress"
        return [f"performance.enable_compression has no effect: {why}"]
    return []
