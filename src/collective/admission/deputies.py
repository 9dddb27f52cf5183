"""A federation outlives the home that founded it: deputies have the root's key, and one of them takes over."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from collective.admission.admitting_home import AdmittingHome, check_holds_root, holds_root
from collective.catalog import Catalog
from collective.catalog.recovery.root_signing import deputy_for, root_key_of, take_over
from collective.core.address import member_identity
from collective.core.errors import Refused
from collective.identity import save_private_key
from collective.net.methods import Caller
from collective.wire import control_pb2


@dataclass(frozen=True)
class DeputyService:
    """`answers` says whether a member's home is reachable. `collect` fetches the other members' entries of the root
    feed, and returns the members that did not answer. `renew` renews the certificates that are due, with the root
    key."""

    catalog: Catalog
    home: AdmittingHome
    answers: Callable[[str], Awaitable[bool]]
    collect: Callable[[], Awaitable[list[str]]]
    renew: Callable[[], None]

    async def add(self, caller: Caller, request: control_pb2.AddDeputyRequest) -> control_pb2.AddDeputyReply:
        """Give a member's home the root's key, for good. Raises: Refused, NotFound."""
        check_holds_root(self.catalog)
        domain = self.home.domain_of(request.member)
        if domain == self.catalog.own_domain:
            raise Refused("this home has the root key itself", "name another member")
        if domain not in self.catalog.reader.root_state().deputies:
            await self.catalog.change(lambda writer: writer.publish_root(deputy_for(writer, domain)))
            self.home.observer.info("deputy.added", member=domain)
        return control_pb2.AddDeputyReply(member=domain, not_reached=not await self.answers(domain))

    async def take_over(self, caller: Caller, request: control_pb2.TakeOverRequest) -> control_pb2.TakeOverReply:
        """Admit and remove members at this home from now on. Raises: Refused while the home that does it answers, or
        when this one is no deputy or was removed."""
        if holds_root(self.catalog):
            raise Refused("this home admits members already")
        silent = await self.collect()  # first: this home may have been named, or another may have taken over
        key = root_key_of(self.catalog.writer)
        before = self.catalog.reader.root_state().signer
        if before != self.catalog.own_domain and await self.answers(before):  # a restored folder may lack the key
            raise Refused(
                f"{member_identity(before)}'s home answers, and admits members",
                "take over only when it is gone for good; when it is to leave: collective federation leave, there",
            )

        def sign() -> None:
            save_private_key(self.home.identity_directory / "root-ca.key", key)  # before anyone may rely on it
            take_over(self.catalog.writer, key)
            self.renew()

        await self.home.change(self.catalog, sign)
        self.home.observer.info("root.taken_over", before=before)
        return control_pb2.TakeOverReply(before=before, not_asked=[domain for domain in silent if domain != before])
