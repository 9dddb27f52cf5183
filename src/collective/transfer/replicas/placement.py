"""Chooses the members that hold a version: the catalogue's facts, given to the pure ranking of `chunks.placement`."""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from collective.catalog import Catalog, DataStore, Member
from collective.catalog.commit.batch import NO_MEMBERS
from collective.catalog.hosted import free_for_others, offered_by
from collective.catalog.proofs import failed_members
from collective.catalog.queries.reader import Reader
from collective.chunks import CandidateMember, PlacementInput, place_members, rank_hosts
from collective.core.layout import VersionLayout, encrypted_holes_bytes
from collective.transfer.nodes.absent_nodes import lacks_storage
from collective.transfer.nodes.directory import NodeDirectory
from collective.wire import feed_pb2

HOSTS_AT_MOST = 9  # that follow a store feed without its key: among ten homes copies go wherever there is room


def choose_hosts(store_id: bytes, replicas: int, others: Sequence[str]) -> list[str]:
    """The other members that follow a DataStore's feed, by rendezvous order: stable when members come and go."""
    return rank_hosts(store_id, others)[: max(HOSTS_AT_MOST, replicas)]


@dataclass
class MemberChooser:
    """Ranks the members that may hold a version of an own DataStore; a `ChooseMembers`. Members that are not `present`
    or have failed an audit come last: the file would have one copy until they recover.

    A changed file stays on the same members, so that only the changed chunks are sent. If too few members certainly
    have space, those that may have it are chosen too, unless `needs_certain_space` is set.

    A version that another member wrote is also assigned to the owner, whatever the ranking: the writer pushes to the
    owner, and the owner to the rest. An owner without storage forwards it from the writer instead
    (replicas/forwarding).
    """

    catalog: Catalog
    nodes: NodeDirectory
    own_domain: str
    present: Set[str] = frozenset()
    often_away: Callable[[], Set[str]] = frozenset
    needs_certain_space: bool = False
    _known: dict[str, CandidateMember] = field(default_factory=dict)  # at `_known_at`, less what was placed since
    _offered: dict[str, int] = field(default_factory=dict)  # what members may still take, at most
    _counting_holes: Set[str] = frozenset()  # other members of earlier releases: they count a sparse file whole
    _known_at: int = -1  # the catalogue's change counter

    def __call__(
        self,
        store: DataStore,
        version_id: bytes,
        encrypted_bytes: int,
        writer: str,
        holes_bytes: int = 0,
        /,
        earlier: Mapping[str, int] = NO_MEMBERS,
    ) -> Sequence[str]:
        self._refresh()
        own, able = self.own_domain, self.present - failed_members(self.catalog.writer)
        allowed = [self._known[domain] for domain in sorted({own, writer, *store.hosts} & self._known.keys())]
        if holes_bytes and self._counting_holes:  # they would take any host of the file for full, also themselves
            outgrown = {one for one in self._counting_holes if self._known[one].pledge_bytes < encrypted_bytes}
            earlier = {domain: lacking_bytes for domain, lacking_bytes in earlier.items() if domain not in outgrown}
        elif holes_bytes:
            encrypted_bytes = max(1, encrypted_bytes - holes_bytes)
        wanted = PlacementInput(
            key=version_id,
            strategy=store.strategy,
            copies=store.replicas,
            writer=writer,
            needed_bytes=encrypted_bytes,
            members=[one for one in allowed if one.domain in able or one.domain in (own, writer)],
        )
        chosen = self._ranked(wanted, allowed, earlier)
        for domain in self._known.keys() & chosen:  # versions of one batch must not all count on the same free space
            there, taken_bytes = self._known[domain], earlier.get(domain, encrypted_bytes)
            self._known[domain] = replace(there, free_bytes=max(0, there.free_bytes - taken_bytes))
            self._offered[domain] -= taken_bytes
        if writer == own:
            return chosen
        others = [domain for domain in chosen[1:] if domain != own]
        if store.replicas > 1 and not self.nodes.all() and lacks_storage(self.catalog.reader, own):
            return [writer, *others]
        return [writer, own, *others[: max(0, store.replicas - 2)]]

    def _refresh(self) -> None:
        reader = self.catalog.reader
        if (counter := reader.change_counter()) != self._known_at:
            members, away = reader.active_members(), self.often_away()
            self._known = {name: _candidate(reader, one, self.nodes, name in away) for name, one in members.items()}
            self._offered = {name: offered_by(reader, one) for name, one in members.items()}
            self._counting_holes = {
                name for name, one in members.items() if one.record and not one.record.HasField("free_bytes")
            } - {self.own_domain}
            self._known_at = counter

    def _ranked(
        self, wanted: PlacementInput, allowed: Sequence[CandidateMember], earlier: Mapping[str, int]
    ) -> tuple[str, ...]:
        """`wanted.copies` members, in this order: the writer, holders of the file's previous version, members that
        certainly have space, members that may have it, all that are `allowed`."""
        staying = [
            one.domain
            for one in wanted.members
            if one.domain in earlier
            and min(one.pledge_bytes, self._optimistic(one).free_bytes) >= max(1, earlier[one.domain])
        ]
        chosen = dict.fromkeys([wanted.writer, *staying, *place_members(wanted)])
        for among in (wanted.members, allowed):
            if len(chosen) < wanted.copies:
                members = among if self.needs_certain_space else [self._optimistic(one) for one in among]
                chosen |= dict.fromkeys(place_members(replace(wanted, members=members)))
        return tuple(chosen)[: max(1, wanted.copies)]

    def _optimistic(self, member: CandidateMember) -> CandidateMember:
        """With the free space that it offers, if that is more: the estimate counts shared chunks repeatedly."""
        return replace(member, free_bytes=max(member.free_bytes, self._offered[member.domain]))


def sizes_to_place(reader: Reader, layout: feed_pb2.Layout) -> tuple[int, int]:
    """A stored version's `encrypted_bytes` and `holes_bytes`, as `ChooseMembers` takes them."""
    shape = VersionLayout(layout.size_bytes, layout.chunk_size_bytes)
    return shape.encrypted_bytes, encrypted_holes_bytes(reader.pages_of(layout))


def full_members(reader: Reader) -> frozenset[str]:
    """Other members that offer nothing to others, at all or as long as their disks are missing or full."""
    return frozenset(
        member.domain
        for member in reader.members()
        if member.record is not None and not member.record.pledge_bytes and member.domain != reader.own_domain
    )


def _candidate(reader: Reader, member: Member, nodes: NodeDirectory, often_away: bool) -> CandidateMember:
    """What is known of a member: pledge, nodes and free space from its member record."""
    record = member.record
    capacity = sum(node.capacity_bytes for node in record.nodes) if record else 0
    pledge = record.pledge_bytes if record else 0
    free = free_for_others(reader, member)
    labels = {key: value for node in reversed(record.nodes) for key, value in node.labels.items()} if record else {}
    if member.domain == reader.own_domain:
        statuses = [node.status for node in nodes.all() if node.status is not None]
        free = max((status.free_bytes for status in statuses), default=free)
        pledge = max(pledge, capacity)  # it says what others may use
    return CandidateMember(member.domain, capacity, free, pledge, labels, often_away=often_away)
