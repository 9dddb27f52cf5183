"""The services for who belongs to the federation and to this home: invites, enrolment, recovery, removal, leaving."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from collective.admission import (
    AdmittingHome,
    DeputyService,
    EnrolmentService,
    InviteCommands,
    InviteService,
    LeaveService,
    OfflineJoinService,
    RecoveryService,
    RemovalService,
)
from collective.core.errors import CollectiveError, NotFound, Refused, Unreachable
from collective.daemon.audit_log import AuditLog
from collective.daemon.auditor import AuditedObserver
from collective.daemon.coordinator.context import HomeContext
from collective.daemon.coordinator.inbound_paths import InboundPaths
from collective.daemon.coordinator.own_endpoints import machine_endpoints
from collective.daemon.unsent_changes import count_unsent
from collective.health.peer_findings import shut_out_finding
from collective.mount.journal.directory import unreadable_notes
from collective.net.calls import ADMIT, PING
from collective.net.methods import Caller, Handler
from collective.transfer.feeds.gossip_driver import GossipDriver
from collective.transfer.feeds.sync import EntryTaker
from collective.transfer.replicas.node_withdrawal import NodeWithdrawal
from collective.wire import admission_pb2, control_pb2, feed_pb2

PING_SECONDS = 5.0  # for a home that may be lost
ADMIT_TIMEOUT_SECONDS = 8.0  # for the home with the root key; a joining home waits no longer on one connection
COLLECT_SECONDS = 30.0  # for what others have of the root feed, before this home goes on with it
OTHERS_ENDPOINTS = 2  # in an invite, which is pasted as one line


class Membership:
    """Of one coordinator. `stop` ends its process."""

    def __init__(
        self,
        context: HomeContext,
        taker: EntryTaker,
        gossip: GossipDriver,
        withdrawal: NodeWithdrawal,
        audit: AuditLog,
        inbound: InboundPaths,
        stop: Callable[[], None],
    ) -> None:
        self._context = context
        self._taker = taker
        catalog = context.catalog
        home = AdmittingHome(
            identity_directory=context.home.identity,
            federation_domain=context.own.federation_domain,
            root=context.root,
            endpoints=lambda: context.endpoints,
            observer=AuditedObserver(audit, context.observer),
            after_change=context.after_change,
        )
        admission = OfflineJoinService(catalog, home, context.peer_directory.learn)
        enrolment = EnrolmentService(catalog, replace(home, endpoints=self._endpoints_for_machines))
        recovery = RecoveryService(catalog, home, self._answers)
        invites = InviteCommands(catalog, replace(home, endpoints=self._endpoints_for_guests))
        self.guests = InviteService(
            catalog,
            home,
            admission,
            enrolment,
            recovery,
            forward=self._forward,
            take_entries=taker.take,
            take_authorities=context.certificates.take_offered,
        )
        """Answers homes that have an invite and no certificate yet."""
        removal = RemovalService(catalog, home, withdrawal, withdrawal.unconfirmed, inbound.is_only_relay)
        deputies = DeputyService(catalog, home, self._can_be_asked, self._collect_root_feed, context.certificates.renew)
        leaving = LeaveService(
            catalog,
            context.home.note_left,
            context.home.come_back,
            gossip.leave,
            stop,
            lambda: count_unsent(context.home.mounts),
            withdrawal.unconfirmed,
            lambda: unreadable_notes(context.home.mounts),
            inbound.dependants,
        )
        self.handlers: Mapping[str, Handler] = {
            "Admit": self.guests.admit_for_member,
            "Bundle": admission.bundle,
            "CreateInvite": partial(self._create_invite, invites, gossip),
            "CreateToken": enrolment.create,
            "ListInvites": invites.list,
            "RevokeInvite": invites.revoke,
            "ConfirmMember": invites.confirm,
            "SetRecoveryKey": recovery.set_key,
            "AllowRecovery": recovery.allow,
            "HandOver": invites.hand_over,
            "Leave": leaving.leave,
            "RemoveMember": removal.remove_member,
            "AddDeputy": deputies.add,
            "TakeOver": deputies.take_over,
            "RevokeMachine": removal.revoke_machine,
        }

    async def _create_invite(
        self, invites: InviteCommands, gossip: GossipDriver, caller: Caller, request: admission_pb2.CreateInviteRequest
    ) -> admission_pb2.CreateInviteReply:
        """Raises: Refused if the other homes refuse this one, since they would refuse its invite too."""
        if finding := shut_out_finding(self._context.catalog.reader, gossip.states(with_lag=False)):
            raise Refused(finding.message, finding.mend)
        return await invites.create(caller, request)

    def _endpoints_for_machines(self) -> list[feed_pb2.Endpoint]:
        """With an address in the home's own network: many routers forward no port for a caller inside."""
        context = self._context
        if any(end.type == "lan" for end in context.endpoints):
            return context.endpoints
        found = machine_endpoints(context.config, context.settings.listen, context.settings.lane)
        return [*(end for end in found if end.type == "lan"), *context.endpoints]

    def _endpoints_for_guests(self) -> list[feed_pb2.Endpoint]:
        """With other members' public addresses, where this home has none: any member answers an invite."""
        own, peer_directory = self._context.endpoints, self._context.peer_directory
        if any(end.type == "direct" for end in own):
            return own
        members = sorted(peer_directory.members(), key=lambda member: member not in peer_directory.present)
        public = [end for member in members for end in peer_directory.endpoints(member) if end.type == "direct"]
        return [*own, *public[:OTHERS_ENDPOINTS]]

    async def _forward(self, domain: str, request: admission_pb2.AdmitRequest) -> admission_pb2.AdmitReply:
        return await self._context.coordinators.call(domain, ADMIT, request, ADMIT_TIMEOUT_SECONDS)

    async def _answers(self, domain: str) -> bool:
        """Whether the member answers a ping. Raises: its refusal, which is an answer too."""
        try:
            await self._context.coordinators.call(domain, PING, control_pb2.PingRequest(), PING_SECONDS)
        except Unreachable, NotFound:
            return False
        return True

    async def _can_be_asked(self, domain: str) -> bool:
        """Raises: Refused when that home has removed this one."""
        try:
            return await self._answers(domain)
        except CollectiveError as error:
            # the whole text: others may name a member with a longer name, or quote a stranger's certificate
            if error.message == f"{self._context.catalog.own_domain} was removed from the federation":
                raise
            return False

    async def _collect_root_feed(self) -> list[str]:
        """Fetch what the other members have of the root feed; returns those that did not send all. Raises: Refused
        if only a wrong clock may keep the home that admits members from answering."""
        domains = self._context.peer_directory.members()
        complete = await asyncio.gather(*map(self._has_sent_root_feed, domains))
        silent = [domain for domain, sent_all in zip(domains, complete, strict=True) if not sent_all]
        if (signer := self._context.catalog.reader.root_state().signer) in silent:
            await self._context.certificates.check_clock(signer, self._context.peer_directory)
        return silent

    async def _has_sent_root_feed(self, domain: str) -> bool:
        try:
            async with asyncio.timeout(COLLECT_SECONDS):
                while not (await self._taker.pull(domain, [self._context.catalog.writer.root_feed_id])).complete:
                    continue
        except CollectiveError, TimeoutError:
            return False
        return True
