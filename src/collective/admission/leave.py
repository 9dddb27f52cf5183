"""Leaving the federation: list the consequences, then inform all members and stop this home.

    asked --lists what it means--> nothing happened
    asked again, confirmed --changes sent, noted in the home, LEAVE sent to all--> left, stopped
    left --coordinator --come-back--> back

Nothing is deleted or revoked: a member that left is still a member, whose certificate is valid until the root holder
removes it. Others show its state as `left` instead of `dead` (gossip/membership).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Set
from dataclasses import dataclass

from collective.admission.admitting_home import holds_root
from collective.catalog import Catalog, HeldHere, holdings
from collective.catalog.commit import outbox
from collective.catalog.models import path_text
from collective.catalog.retention.unneeded_chunks import leaving
from collective.core.address import member_identity
from collective.core.errors import CollectiveError
from collective.core.sizes import format_count, format_size
from collective.core.unsent_count import format_unsent
from collective.net.methods import Caller
from collective.wire import control_pb2

POLL_SECONDS = 0.5
QUIET_POLLS = 4  # in a row without a change on its way: mounts count theirs once a second
MOST_POLLS = 24  # then it leaves all the same; what was not sent is kept here, and listed


@dataclass(frozen=True)
class LeaveService:
    """Answers `Control/Leave`. `note_left` records the departure durably, `take_back` undoes that, `stop` ends the
    process. `say_goodbye` notifies the other members, and returns those reached and those not reached. `unsent` counts
    the changes made in mounts that the library does not have yet."""

    catalog: Catalog
    note_left: Callable[[], None]
    take_back: Callable[[], None]
    say_goodbye: Callable[[], Awaitable[tuple[list[str], list[str]]]]
    stop: Callable[[], None]
    unsent: Callable[[], int]
    unconfirmed: Callable[[], Awaitable[Set[str]]]  # members whose copies cannot be relied on now
    unreadable_notes: Callable[[], list[str]] = list  # of journals that `unsent` cannot count
    dependants: Callable[[], list[str]] = list  # members behind routers, for which this home may be the only relay

    async def leave(self, caller: Caller, request: control_pb2.LeaveRequest) -> control_pb2.LeaveReply:
        """Say what leaving means; with `really`, leave. Raises: Unreachable while gossip does not run; nothing
        happened then."""
        unconfirmed = await self.unconfirmed() - {self.catalog.own_domain}
        if request.really:
            await self._wait_for_unsent(unconfirmed)
        held = await asyncio.to_thread(holdings.held_here, self.catalog.writer, unconfirmed)
        in_mounts = await asyncio.to_thread(list, self._left_in_mounts())
        reply = control_pb2.LeaveReply(means=list(self._consequences(held, unconfirmed, in_mounts)))
        if request.really:
            self.note_left()
            try:
                notified, not_reached = await self.say_goodbye()
            except CollectiveError:
                self.take_back()
                raise
            except asyncio.CancelledError:  # the command was interrupted, and gossip has ended for good
                self.stop()
                raise
            reply.left = True
            reply.told.extend(notified)
            reply.not_told.extend(not_reached)
            self.stop()
        return reply

    async def _wait_for_unsent(self, away: Set[str]) -> None:
        """Give changes that were just made, and their chunks, the time to arrive at members that are not `away`."""
        quiet = 0
        for _ in range(MOST_POLLS):
            is_busy = await asyncio.to_thread(self.unsent) or self._queued(outbox.WAITING)
            quiet = 0 if is_busy or holdings.members_lacking_copies(self.catalog.writer).keys() - away else quiet + 1
            if quiet == QUIET_POLLS:
                return
            await asyncio.sleep(POLL_SECONDS)

    def _queued(self, wanted: str) -> dict[str, int]:
        """How many changes are in that state, by the owner of their DataStore."""
        totals = outbox.pending_totals(self.catalog.writer)
        return {owner: count for owner, state, count, *_ in totals if state == wanted}

    def _left_in_mounts(self) -> Iterator[str]:
        """Blocks."""
        if unsent := self.unsent():
            yield f"in no other home, until you come back: {format_unsent(unsent)} made in this home's mounts"
        yield from self.unreadable_notes()

    def _consequences(self, held: list[HeldHere], unconfirmed: Set[str], in_mounts: list[str]) -> Iterator[str]:
        yield from _own_consequences(each for each in held if each.owner == self.catalog.own_domain)
        yield from _foreign_consequences(each for each in held if each.owner != self.catalog.own_domain)
        if unconfirmed and any(each.alone for each in held):
            yield f"copies at {', '.join(sorted(unconfirmed))} cannot be confirmed now, and are not counted"
        if postponed := leaving(self.catalog.writer).postponed_bytes:
            yield f"{format_size(postponed)} of surplus copies here may be the last ones: no other holder can be read"
        for owner, count in self._queued(outbox.WAITING).items():
            yield f"not arrived at {member_identity(owner)}, until you come back: {format_count(count, 'change')}"
        for owner, count in self._queued(outbox.REFUSED).items():
            changes = format_count(count, "change")
            yield f"refused by {member_identity(owner)}, and in no other home: {changes}; see `collective pending`"
        yield from in_mounts
        if len(dependants := self.dependants()) > 1:
            yield (
                f"no other home can be dialled from here: {', '.join(map(member_identity, dependants))} may lose each"
                " other, and the copies at each other, unless one of them opens its port (`collective doctor` there)"
            )
        if holds_root(self.catalog):
            deputy = ", or a deputy takes over" if self.catalog.reader.root_state().deputies else ""
            until = f"until you return{deputy}"
            yield f"the federation's root key lies in this home: no member can be admitted or removed {until}"
        yield "the others show this home as left, and do not warn that it is silent; nothing is deleted, here or there"


def _named(held: HeldHere) -> str:
    return path_text(held.path) + " (deleted)" * held.is_deleted


def _own_consequences(stores: Iterable[HeldHere]) -> Iterator[str]:
    for held in stores:
        path = _named(held)
        if held.alone:
            yield (
                f"{path}: {held.alone} of your {format_count(held.versions, 'file')} here"
                f" ({format_size(held.alone_bytes)}) {'is' if held.alone == 1 else 'are'} in no other home, and cannot"
                " be read until you come back"
            )
        else:
            files = format_count(held.versions, "file")
            yield (
                f"{path}: what lies here ({files}) is in another home too, and stays readable there for members with"
                " a read grant"
            )


def _foreign_consequences(stores: Iterable[HeldHere]) -> Iterator[str]:
    for held in stores:
        whose = f"{_named(held)} of {member_identity(held.owner)}"
        alone = f"; {held.alone} of them {'is' if held.alone == 1 else 'are'} in no other home" if held.alone else ""
        size = format_size(held.size_bytes)
        yield f"{whose}: copies of {format_count(held.versions, 'file')} lie here ({size}) and cannot be reached{alone}"
