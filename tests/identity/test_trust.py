"""The trust store: whom to believe, and how a change of trust is felt at once."""

import threading
from typing import Any
from unittest.mock import patch

import pytest
from cryptography import x509

from collective.core.address import parse_address
from collective.core.errors import Refused
from collective.identity import (
    ComponentKind,
    MemberAuthority,
    RootAuthority,
    TrustStore,
    generate_leaf_key,
    generate_signing_key,
    trust,
)
from collective.identity.certificates import federation_extensions
from collective.identity.trust import certified_key_hash

DAY = 86400.0


@pytest.fixture
def judged(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses for which a chain was really checked, in order: what the cache did not answer."""
    seen: list[str] = []
    real = TrustStore._verify_chain

    def counting(self: TrustStore, leaf: Any, authorities: Any, identity: Any, now: float) -> Any:
        seen.append(str(identity.address))
        return real(self, leaf, authorities, identity, now)

    monkeypatch.setattr(trust.TrustStore, "_verify_chain", counting)
    return seen


class TestTrustStore:
    """The plan's scenario: a root, three member CAs, and who accepts whom."""

    def test_root_and_three_members(self, federation: Any) -> None:
        """Loaded, the three are known."""
        store = federation.trust()
        assert store._policy.authorities.keys() == {f"{name}.collective.local" for name in ("alice", "bob", "carol")}
        assert store.federation_domain == "collective.local"

    def test_alice_against_her_own_ca(self, federation: Any) -> None:
        identity = federation.trust().verify(federation.leaf("alice"), now=federation.now)
        assert str(identity.address) == "coord@alice.collective.local"
        assert identity.member_domain == "alice.collective.local"
        assert identity.federation_domain == "collective.local"
        assert identity.kind is ComponentKind.COORDINATOR
        assert identity.capabilities == {"read", "write", "peer"}

    def test_bob_against_the_root_by_his_intermediate(self, federation: Any) -> None:
        """A store that knows no CA of bob's takes the one he presents, since the root signed it."""
        store = federation.trust("alice", "alice")
        presented = [federation.members["bob"].certificate]
        identity = store.verify(federation.leaf("bob"), presented, now=federation.now)
        assert identity.member_domain == "bob.collective.local"

    def test_every_member_accepts_every_other(self, federation: Any) -> None:
        """Cross-member acceptance, each leaf at each member."""
        for own in federation.members:
            store = federation.trust(own)
            for other in federation.members:
                leaf = federation.leaf(other, "node-01", ComponentKind.NODE)
                assert store.verify(leaf, now=federation.now).kind is ComponentKind.NODE

    def test_expired_and_not_yet_valid(self, federation: Any) -> None:
        """A leaf counts until its last second, by the clock of whoever judges, and for every clock that is behind."""
        store, leaf, now = federation.trust(), federation.leaf("alice"), federation.now
        for moment in (now, now + 89 * DAY, leaf.not_valid_after_utc.timestamp() - 1, now - 5000 * DAY):
            assert store.verify(leaf, now=moment)
        for moment in (leaf.not_valid_after_utc.timestamp() + 1, now + 91 * DAY, now + 1000 * DAY):
            with pytest.raises(Refused, match="expired"):
                store.verify(leaf, now=moment)
        for moment in (0.0, now - 12000 * DAY):
            with pytest.raises(Refused, match="not yet valid"):
                store.verify(leaf, now=moment)

    def test_the_ca_expires_too(self, federation: Any) -> None:
        """A chain is as old as its oldest link, also when the leaf says it lives on."""
        store, ca = federation.trust(), federation.members["alice"].certificate
        late = ca.not_valid_after_utc.timestamp() + 1
        with pytest.raises(Refused, match="expired"):
            store.verify(federation.leaf("alice"), now=late)

    def test_unknown_cas(self, federation: Any) -> None:
        """A CA of the same names under another root is nobody's, presented or not."""
        stranger = RootAuthority.create("collective.local", federation.now)
        key, request = MemberAuthority.create_request("alice.collective.local")
        authority = MemberAuthority(
            stranger.sign_member("alice.collective.local", request, federation.now), key, stranger.certificate
        )
        leaf = authority.issue(ComponentKind.COORDINATOR, "coord", generate_leaf_key().public_key(), federation.now)
        store = federation.trust()
        for presented in ([], [authority.certificate], [authority.certificate, stranger.certificate]):
            with pytest.raises(Refused, match="not trusted"):
                store.verify(leaf, presented, now=federation.now)
        with pytest.raises(Refused, match="not signed by the root"):
            store.add_member(authority.certificate)

    def test_no_ca_at_all(self, federation: Any) -> None:
        store = federation.trust("alice", "alice")
        with pytest.raises(Refused, match="unknown"):
            store.verify(federation.leaf("bob"), now=federation.now)

    def test_another_federation(self, federation: Any) -> None:
        other = RootAuthority.create("other.example", federation.now)
        key, request = MemberAuthority.create_request("mallory.other.example")
        ca = other.sign_member("mallory.other.example", request, federation.now)
        leaf = MemberAuthority(ca, key, other.certificate).issue(
            ComponentKind.CLIENT, "client", generate_leaf_key().public_key(), federation.now
        )
        with pytest.raises(Refused, match=r"federation other\.example, not collective\.local"):
            federation.trust().verify(leaf, [ca], now=federation.now)
        with pytest.raises(Refused, match=r"other\.example"):
            federation.trust().add_member(ca)

    def test_removal_and_validation_again(self, federation: Any) -> None:
        """A removed member is not believed, whatever it presents; taken in again, it is."""
        store, leaf = federation.trust("bob"), federation.leaf("bob")
        presented = [federation.members["bob"].certificate]
        assert store.verify(leaf, presented, now=federation.now)
        store.remove_member("bob.collective.local")
        with pytest.raises(Refused, match="was removed"):
            store.check_may_call("bob.collective.local")
        assert not store.is_trusted("bob.collective.local")
        with pytest.raises(Refused, match="was removed"):
            store.verify(leaf, presented, now=federation.now)
        assert store.verify(federation.leaf("carol"), now=federation.now)
        store.add_member(presented[0])
        assert store.verify(leaf, now=federation.now)

    def test_a_roster_ends_a_rotation(self, federation: Any) -> None:
        """The CA in the member list takes the old one's place at once; a restarted store does not take the old one
        back."""
        running = federation.trust()
        before, old = federation.leaf("bob"), federation.members["bob"].certificate
        assert running.verify(before, now=federation.now)
        federation.now += 60
        new = federation.admit("bob").certificate
        after = federation.leaf("bob")
        with pytest.raises(Refused):  # before the member list tells of it
            running.verify(after, [new], now=federation.now)
        cuts: list[int] = []
        running.subscribe(lambda: cuts.append(1))
        restarted = TrustStore(federation.root.certificate, "alice.collective.local")
        member_list = [("bob.collective.local", new, False)]
        for store in (running, restarted):
            store.set_member_list(member_list)
            assert store.verify(after, now=federation.now)
            for presented in ([], [old], [new, old]):
                with pytest.raises(Refused, match="not trusted"):
                    store.verify(before, presented, now=federation.now)
        assert cuts, "open connections are judged again"
        cuts.clear()
        with patch("collective.identity.trust.read_authority") as reading:
            running.set_member_list(member_list)
        assert not cuts, "the same roster again changes nothing"
        assert not reading.called, "it comes after nearly every entry"
        running.set_member_list([("bob.collective.local", new, True)])
        with pytest.raises(Refused, match="removed"):
            running.verify(after, [new], now=federation.now)

    def test_members_that_a_home_leaves_out(self, federation: Any) -> None:
        """By `federation.trusted_domains` at a coordinator, by its coordinator's list at a node; never the own one."""
        coordinator, node, bob = federation.trust(), federation.trust(), "bob.collective.local"
        coordinator.limit_to(["carol.collective.local"])
        node.set_untrusted([bob, node.own_domain], [])
        for store in (coordinator, node):
            with pytest.raises(Refused, match="not among those"):
                store.verify(federation.leaf("bob"), now=federation.now)
            with pytest.raises(Refused, match="does not trust"):
                store.check_may_call(bob)
            for name in ("alice", "carol"):
                assert store.verify(federation.leaf(name), now=federation.now)

    def test_revoked(self, federation: Any) -> None:
        """One leaf is void, the member's others are not."""
        store, lost, kept = federation.trust(), federation.leaf("bob"), federation.leaf("bob")
        assert store.verify(lost, now=federation.now)
        store.set_revoked_keys([("bob.collective.local", certified_key_hash(lost))])
        with pytest.raises(Refused, match="revoked"):
            store.verify(lost, now=federation.now)
        assert store.verify(kept, now=federation.now)


class TestWhoIsMeant:
    """Members that are not known here yet, and components of every kind."""

    def test_a_member_that_was_admitted_a_moment_ago(self, federation: Any) -> None:
        """Alice has not heard of dave; the root has signed his CA."""
        store = federation.trust("alice")
        federation.admit("dave")
        identity = store.verify(federation.leaf("dave"), [federation.members["dave"].certificate], now=federation.now)
        assert identity.member_domain == "dave.collective.local"

    @pytest.mark.parametrize("kind", list(ComponentKind))
    def test_kinds(self, federation: Any, kind: ComponentKind) -> None:
        """A component of another kind is refused, also when the cache knows it; a signing key is for no connection."""
        store = federation.trust()
        key = generate_signing_key() if kind is ComponentKind.SIGNING else generate_leaf_key()
        leaf = federation.members["bob"].issue(kind, "coord", key.public_key(), federation.now)
        others = frozenset(ComponentKind) - {kind}
        for _ in range(2):
            assert store.verify(leaf, now=federation.now, kinds=frozenset({kind})).kind is kind
            with pytest.raises(Refused, match=f"is a {kind}, this is for a "):
                store.verify(leaf, now=federation.now, kinds=others)
        if kind is ComponentKind.SIGNING:
            with pytest.raises(Refused, match="is a signing"):
                store.verify(leaf, now=federation.now)


class TestTrustStoreConstraints:
    """A CA speaks for its own member, whatever it writes."""

    @staticmethod
    def claim(federation: Any, address_text: str, names: list[x509.GeneralName] | None = None) -> x509.Certificate:
        """A leaf by bob's CA whose extensions claim `address_text`; its names too, unless given."""
        address = parse_address(address_text)
        extensions = federation_extensions(
            "collective.local", address.domain, ComponentKind.COORDINATOR, address, {"admin"}
        )
        if names is None:
            names = [x509.RFC822Name(str(address)), x509.DNSName(address.dns_name())]
        return federation.forge(federation.members["bob"], names, extensions)

    def test_bobs_ca_signs_alices_name(self, federation: Any) -> None:
        leaf = self.claim(federation, "coord@alice.collective.local")
        for presented in ([], [federation.members["bob"].certificate]):
            with pytest.raises(Refused):
                federation.trust().verify(leaf, presented, now=federation.now)
        with pytest.raises(Refused, match="not trusted"):
            federation.trust().verify(leaf, [federation.members["bob"].certificate], now=federation.now)

    def test_our_own_check_stands_alone(self, federation: Any) -> None:
        """Without OpenSSL's look at names, ours refuses the same."""
        leaf = self.claim(federation, "coord@alice.collective.local")
        identity = trust.read_identity(leaf)
        with pytest.raises(Refused, match=r"CA of bob\.collective\.local issued a certificate for coord@alice"):
            trust.check_constraints(identity, federation.members["bob"].certificate)

    def test_names_that_disagree(self, federation: Any) -> None:
        """What the extensions say and what TLS libraries read must be one; nothing else may be named."""
        mail = x509.RFC822Name("coord@alice.collective.local")
        own_mail, own_dns = x509.RFC822Name("coord@bob.collective.local"), x509.DNSName("coord.bob.collective.local")
        cases = [
            ("coord@alice.collective.local", [own_mail, own_dns], "e-mail name"),
            ("coord@bob.collective.local", [mail, own_dns], "e-mail name"),
            ("coord@bob.collective.local", [own_mail, x509.DNSName("coord.alice.collective.local")], "DNS name"),
            ("coord@bob.collective.local", [own_mail, own_dns, mail], "other names"),
            ("coord@bob.collective.local", [own_mail, own_dns, x509.DNSName("x.example")], "other names"),
            ("coord@bob.collective.local", [], "no alternative names"),
        ]
        for address, names, reason in cases:
            with pytest.raises(Refused, match=reason):
                federation.trust().verify(self.claim(federation, address, names), now=federation.now)

    def test_not_a_component(self, federation: Any) -> None:
        """A leaf without the federation's extensions, a member CA, the root: none is a component."""
        bare = federation.forge(federation.members["bob"], [x509.DNSName("coord.bob.collective.local")])
        for certificate in (bare, federation.members["bob"].certificate, federation.root.certificate):
            with pytest.raises(Refused, match="not a component"):
                federation.trust().verify(certificate, now=federation.now)

    def test_extensions_that_cannot_be_read(self, federation: Any) -> None:
        """Broken DER, an unknown kind, a path for an address: refused, never another error."""
        domain = "bob.collective.local"
        names = [x509.RFC822Name(f"coord@{domain}"), x509.DNSName(f"coord.{domain}")]
        good = federation_extensions(
            "collective.local", domain, ComponentKind.NODE, parse_address(f"coord@{domain}"), {"read"}
        )
        values = (b"", b"\x0c", b"\x0c\x05ab", b"\x0c\x81\x02ab", b"\x0c\x02\xff\xfe", b"\x0c\x02zz", b"\x16\x01a")
        for index in range(4):
            for value in values:
                broken = list(good)
                broken[index] = x509.UnrecognizedExtension(good[index].oid, value)
                leaf = federation.forge(federation.members["bob"], names, broken)
                with pytest.raises(Refused):
                    federation.trust().verify(leaf, now=federation.now)

    def test_a_ca_below_a_member_ca(self, federation: Any) -> None:
        """Two intermediates are one too many."""
        bob, key = federation.members["bob"], generate_signing_key()
        below = federation.forge(bob, [x509.DNSName("x.bob.collective.local")], public_key=key.public_key(), ca=True)
        address = parse_address("coord@bob.collective.local")
        leaf = federation.forge(
            MemberAuthority(below, key, bob.root_certificate),
            [x509.RFC822Name(str(address)), x509.DNSName(address.dns_name())],
            federation_extensions("collective.local", address.domain, ComponentKind.COORDINATOR, address, {"read"}),
        )
        with pytest.raises(Refused, match="not trusted"):
            federation.trust().verify(leaf, [below, bob.certificate], now=federation.now)

    def test_a_leaf_of_the_root_itself(self, federation: Any) -> None:
        """The root signs members, not their components."""
        root = MemberAuthority(federation.root.certificate, federation.root.key, federation.root.certificate)
        address = parse_address("coord@bob.collective.local")
        leaf = federation.forge(
            root,
            [x509.RFC822Name(str(address)), x509.DNSName(address.dns_name())],
            federation_extensions("collective.local", address.domain, ComponentKind.COORDINATOR, address, {"read"}),
        )
        with pytest.raises(Refused, match="2 certificates long"):
            federation.trust().verify(leaf, now=federation.now)

    def test_a_ca_that_is_not_bound(self, federation: Any) -> None:
        """A CA rightly signed by the root, but without constraints or with wider ones, is not taken in."""
        root = MemberAuthority(federation.root.certificate, federation.root.key, federation.root.certificate)
        extensions = federation_extensions("collective.local", "bob.collective.local")
        unbound = federation.forge(root, [], extensions, public_key=generate_signing_key().public_key(), ca=True)
        with pytest.raises(Refused, match="not a member CA"):
            federation.trust().add_member(unbound)
        with pytest.raises(Refused, match="not a member CA"):
            federation.trust().add_member(federation.root.certificate)
        with pytest.raises(Refused, match="not a member CA"):
            federation.trust().add_member(federation.leaf("bob"))

    @pytest.mark.parametrize(
        ("path_length", "bound_to", "is_critical", "reason"),
        [
            (1, "bob.collective.local", True, "may make further CAs"),
            (0, "collective.local", True, "not bound to the names"),
            (0, "bob.collective.local", False, "not bound to the names"),
        ],
    )
    def test_a_ca_with_wider_constraints(
        self, federation: Any, path_length: int, bound_to: str, is_critical: bool, reason: str
    ) -> None:
        real = federation.members["bob"].certificate
        times = real.not_valid_before_utc, real.not_valid_after_utc
        builder = x509.CertificateBuilder(real.issuer, real.subject, real.public_key(), 1, *times)
        for extension in federation_extensions("collective.local", "bob.collective.local"):
            builder = builder.add_extension(extension, critical=False)
        names = x509.NameConstraints([x509.DNSName(bound_to), x509.RFC822Name(bound_to)], None)
        builder = builder.add_extension(names, is_critical).add_extension(
            x509.BasicConstraints(True, path_length), True
        )
        with pytest.raises(Refused, match=reason):
            federation.trust().add_member(builder.sign(federation.root.key, None))

    def test_an_address_outside_the_certificates_member(self, federation: Any) -> None:
        """Rights go by the address, the CA is chosen by the member."""
        address = parse_address("coord@alice.collective.local")
        extensions = federation_extensions("collective.local", "bob.collective.local", ComponentKind.NODE, address)
        names = [x509.RFC822Name(str(address)), x509.DNSName(address.dns_name())]
        with pytest.raises(Refused, match="does not lie in its member"):
            trust.read_identity(federation.forge(federation.members["bob"], names, extensions))

    def test_a_flood_of_intermediates(self, federation: Any) -> None:
        presented = [federation.members["bob"].certificate] * 9
        with pytest.raises(Refused, match="9 intermediate"):
            federation.trust().verify(federation.leaf("bob"), presented, now=federation.now)


class TestTrustStoreCache:
    """A verdict is remembered while it holds, and dropped with every change."""

    def test_remembered(self, federation: Any, judged: list[str]) -> None:
        store, leaf = federation.trust(), federation.leaf("alice")
        for _ in range(5):
            store.verify(leaf, now=federation.now)
        assert len(judged) == 1

    def test_not_remembered_past_its_time(self, federation: Any, judged: list[str]) -> None:
        """The cache judges time anew on each question."""
        store, leaf = federation.trust(), federation.leaf("alice")
        store.verify(leaf, now=federation.now)
        for moment in (federation.now + 91 * DAY, DAY):
            with pytest.raises(Refused):
                store.verify(leaf, now=moment)
        assert len(judged) == 3

    def test_dropped_on_every_change(self, federation: Any, judged: list[str]) -> None:
        store, leaf = federation.trust(), federation.leaf("alice")
        told: list[int] = []
        store.subscribe(lambda: told.append(1))
        changes = [
            lambda: store.add_member(federation.admit("dave").certificate),
            lambda: store.remove_member("bob.collective.local"),
            lambda: store.limit_to(["carol.collective.local"]),
            lambda: store.set_revoked_keys([("carol.collective.local", bytes(32))]),
            lambda: store.add_member(federation.admit("carol").certificate),
        ]
        for count, change in enumerate(changes, start=1):
            store.verify(leaf, now=federation.now)
            change()
            assert len(told) == count
            store.verify(leaf, now=federation.now)
            assert len(judged) == count + 1

    def test_what_changes_nothing_tells_nobody(self, federation: Any, judged: list[str]) -> None:
        """Members known already are taken in again without effect: a refresh cuts no connection."""
        store, leaf = federation.trust(), federation.leaf("alice")
        store.remove_member("dave.collective.local")
        store.verify(leaf, now=federation.now)
        told: list[int] = []
        store.subscribe(lambda: told.append(1))
        for authority in federation.members.values():
            store.add_member(authority.certificate)
        store.remove_member("dave.collective.local")
        store.verify(leaf, now=federation.now)
        assert (told, len(judged)) == ([], 1)

    def test_a_verdict_reached_across_a_change_is_not_kept(
        self, federation: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Bob is removed while his chain is being checked: the next question is refused."""
        store, leaf = federation.trust(), federation.leaf("bob")
        real = TrustStore._verify_chain

        def removing(self: TrustStore, *arguments: Any) -> Any:
            chain = real(self, *arguments)
            self.remove_member("bob.collective.local")
            return chain

        monkeypatch.setattr(TrustStore, "_verify_chain", removing)
        store.verify(leaf, now=federation.now)
        with pytest.raises(Refused, match="was removed"):
            store.verify(leaf, now=federation.now)

    def test_listeners_leave(self, federation: Any) -> None:
        store, told = federation.trust(), []

        def listener() -> None:
            told.append(1)

        store.subscribe(listener)
        store.unsubscribe(listener)
        store.unsubscribe(listener)
        store.limit_to([])
        assert told == []

    def test_a_listener_may_ask(self, federation: Any) -> None:
        """Whoever is told of a change judges its connections at once, by the new state."""
        store, leaf, verdicts = federation.trust(), federation.leaf("bob"), []

        def ask() -> None:
            try:
                store.verify(leaf, now=federation.now)
            except Refused as error:
                verdicts.append(error.message)

        store.subscribe(ask)
        store.remove_member("bob.collective.local")
        assert verdicts == ["bob.collective.local was removed from the federation"]

    def test_several_threads(self, federation: Any) -> None:
        """Questions and changes from several threads: no other error, and the last change counts everywhere."""
        store, errors = federation.trust(), []
        leaves = [federation.leaf(name) for name in federation.members]

        def ask() -> None:
            for turn in range(60):
                try:
                    store.verify(leaves[turn % 3], now=federation.now)
                except Refused:
                    continue
                except Exception as error:
                    errors.append(error)

        threads = [threading.Thread(target=ask) for _ in range(4)]
        for thread in threads:
            thread.start()
        for _ in range(20):
            store.remove_member("bob.collective.local")
            store.add_member(federation.members["bob"].certificate)
        store.remove_member("bob.collective.local")
        for thread in threads:
            thread.join()
        assert errors == []
        with pytest.raises(Refused, match="was removed"):
            store.verify(leaves[1], now=federation.now)


def test_a_removed_members_key_under_a_new_name_brings_nothing_back() -> None:
    """Its machines' certificates name the member that was removed, whichever CA has the key now."""
    now = 1_800_000_000.0
    root = RootAuthority.create("collective.local", now)
    key, request = MemberAuthority.create_request("bob.collective.local")
    before = MemberAuthority(root.sign_member("bob.collective.local", request, now), key, root.certificate)
    leaf = before.issue(ComponentKind.COORDINATOR, "coord", generate_leaf_key().public_key(), now)
    store = TrustStore(root.certificate, "alice.collective.local")
    store.add_member(before.certificate)
    assert store.verify(leaf, [before.certificate], now=now)
    store.remove_member("bob.collective.local")
    again = root.sign_member("robert.collective.local", request, now)
    store.add_member(again)
    for shown in ([], [before.certificate], [again], [before.certificate, again]):
        with pytest.raises(Refused):
            store.verify(leaf, shown, now=now)
