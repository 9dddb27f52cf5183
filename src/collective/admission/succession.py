"""A stolen home goes on under another name: its member's last words, signed by the home that was recovered for that.

recovered home --HandOver: an invite with all rights, and a notice--> all homes
new home --joins with the invite--> reads everything; whoever admits members is asked to remove the old one
old member removed --> the new one adopts its DataStores (transfer/api/control)
"""

from __future__ import annotations

from dataclasses import dataclass

from collective.admission.invite_commands import InviteCommands
from collective.core.errors import Refused
from collective.net.methods import Caller
from collective.wire import admission_pb2, feed_pb2

INVITE_SECONDS = 86_400  # the home that admits members may be away for some hours
EVERY_RIGHT = (feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE, feed_pb2.SHARE)


@dataclass(frozen=True)
class SuccessionService:
    """Names who goes on in this member's place."""

    invites: InviteCommands

    async def hand_over(
        self, caller: Caller, request: admission_pb2.HandOverRequest
    ) -> admission_pb2.CreateInviteReply:
        """An invite for the successor alone. Raises: Refused (the thief can admit members), Conflict (a taken name)."""
        catalog = self.invites.catalog
        own = catalog.own_domain
        if catalog.writer.own.root_key is not None or own in catalog.reader.root_state().deputies:
            raise Refused(
                "the federation's root key was in the stolen home: whoever has it can admit members",
                "found a new federation with your friends, and bring this home's files there",
            )
        grants = [
            admission_pb2.InviteGrant(path=store.path, rights=EVERY_RIGHT)
            for store in catalog.reader.own_datastores()
            if not store.is_deleted
        ]
        asked = admission_pb2.CreateInviteRequest(
            for_domain=request.successor, lifetime_seconds=INVITE_SECONDS, grants=grants
        )
        invite = await self.invites.issue(asked)
        notice = feed_pb2.RecoveryNotice(
            member_domain=own,
            wall_milliseconds=int(catalog.clock.wall() * 1000),
            successor=self.invites.home.domain_of(request.successor),
        )
        await self.invites.home.publish(catalog, notice)
        return invite
