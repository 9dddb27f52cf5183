"""The form that travels: refused when altered, too large or for somebody else; replays do nothing."""

import json
from pathlib import Path
from random import Random

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given, settings
from hypothesis import strategies as st
from simulation.world import stand_in_sign, stand_in_verify

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Refused
from collective.core.versions import VersionRange
from collective.gossip import LAN, Deliver, Engine, Head, LocalMember, Persist, Send
from collective.gossip.announcements import STAMP_BLOCK
from collective.gossip.membership import SendProbe
from collective.gossip.messages import (
    MAX_ENDPOINTS,
    MAX_REPEATED,
    MAX_STATEMENT_BYTES,
    WINDOW,
    ReplayWindow,
    sign_message,
    verify_heartbeat,
    verify_statement,
)
from collective.wire import feed_pb2, gossip_pb2

GOLDEN = Path(__file__).resolve().parents[1] / "golden" / "gossip" / "messages.json"
ALICE, BOB = "alice.media.collective", "bob.media.collective"


def an_engine(domain: str = ALICE, busy=()) -> Engine:
    return Engine(
        LocalMember(FederatedAddress("coord", domain), (b"signing", b"authority")),
        LAN,
        Random(1),
        sign=stand_in_sign(domain),
        verify=stand_in_verify,
        may_follow=lambda member, feed: True,
        wall=lambda: 1_700_000_000.0,
        busy=busy,
    )


def statement(**fields: object) -> gossip_pb2.GossipMessage:
    return gossip_pb2.GossipMessage(
        version=1,
        oldest_version=1,
        type=gossip_pb2.UPDATE,
        source=f"coord@{ALICE}",
        incarnation=3,
        lamport=41,
        timestamp_milliseconds=1_700_000_000_000,
        endpoints=[feed_pb2.Endpoint(type="lan", grpc="192.168.1.10:8001", lane="192.168.1.10:8002")],
        datastores=[b"/media"],
        **fields,
    )


def heartbeat(**fields: object) -> gossip_pb2.GossipMessage:
    return gossip_pb2.GossipMessage(
        version=1,
        oldest_version=1,
        type=gossip_pb2.HEARTBEAT,
        source=f"coord@{ALICE}",
        incarnation=3,
        lamport=42,
        recipient=BOB,
        summary=b"s" * 16,
        probe=gossip_pb2.Probe(kind=gossip_pb2.Probe.PING, nonce=7),
        **fields,
    )


def sends(effects: list[object], peer: str) -> list[bytes]:
    return [effect.raw for effect in effects if isinstance(effect, Send) and effect.peer == peer]


@pytest.mark.parametrize("kind", ["statement", "heartbeat"])
def test_every_flipped_byte_is_refused(kind: str) -> None:
    """An untrusted relay can lose a message or pass it on, nothing else."""
    made = statement() if kind == "statement" else heartbeat()
    raw = sign_message(made, stand_in_sign(ALICE))

    def opened(altered: bytes) -> object:
        if kind == "statement":
            return verify_statement(altered, stand_in_verify)
        return verify_heartbeat(altered, ALICE, BOB, stand_in_verify)

    assert opened(raw)
    for index in range(len(raw)):
        for flip in (0x01, 0x80, 0xFF):
            altered = raw[:index] + bytes([raw[index] ^ flip]) + raw[index + 1 :]
            with pytest.raises(CollectiveError):
                opened(altered)


@pytest.mark.parametrize(("count", "path_bytes"), [(65, 10), (9, 1000)])
def test_a_member_with_many_datastores_makes_statements_that_others_accept(count: int, path_bytes: int) -> None:
    """Else no member would learn its endpoints by gossip, or that it refutes a suspicion."""
    paths = [f"/{number:0{path_bytes - 1}}".encode() for number in range(count)]
    alice = an_engine()
    alice.start(b"", [BOB], {}, 0.0)
    alice.describe(statement().endpoints, paths, 0.0)
    made = alice.statements.get(ALICE)
    assert made is not None
    told = verify_statement(made.raw, stand_in_verify).message
    assert told.endpoints == statement().endpoints
    assert told.datastores
    assert told.datastores == paths[: len(told.datastores)]


def test_a_statement_crosses_an_untrusted_relay_unharmed_or_is_refused() -> None:
    """bob hears of carol through alice alone: what alice altered is not believed, what she passed on is, as it was."""
    carol = "carol.media.collective"
    made = statement()
    made.source = f"coord@{carol}"
    raw = sign_message(made, stand_in_sign(carol))
    bob = an_engine(BOB)
    bob.start(b"", [ALICE], {}, 0.0)
    stamp = 42

    def relayed(passed_on: gossip_pb2.SignedGossip) -> None:
        nonlocal stamp
        stamp += 1
        around = heartbeat(statements=[passed_on])
        around.lamport = stamp
        assert bob.receive(ALICE, sign_message(around, stand_in_sign(ALICE)), float(stamp)), "alice herself is heard"

    for index in range(len(raw)):
        altered = raw[:index] + bytes([raw[index] ^ 0x01]) + raw[index + 1 :]
        try:
            relayed(gossip_pb2.SignedGossip.FromString(altered))
        except DecodeError:
            continue  # it does not even fit into a message
        assert bob.statements.get(carol) is None
    relayed(gossip_pb2.SignedGossip.FromString(raw))
    believed = bob.statements.get(carol)
    assert believed is not None
    assert believed.raw == raw


@given(st.binary(max_size=300))
@settings(max_examples=300, deadline=None)
def test_noise_is_refused(noise: bytes) -> None:
    """Whatever bytes come, the answer is a refusal, never another exception, and the engine goes on."""
    engine = an_engine(BOB)
    engine.start(b"", [ALICE], {}, 0.0)
    with pytest.raises(CollectiveError):
        engine.receive(ALICE, noise, 1.0)
    assert engine.receive(ALICE, sign_message(heartbeat(), stand_in_sign(ALICE)), 2.0)


def test_messages_for_others_or_of_others_are_refused() -> None:
    """A heartbeat counts only at its recipient and only from its source's own connection."""
    raw = sign_message(heartbeat(), stand_in_sign(ALICE))
    assert verify_heartbeat(raw, ALICE, BOB, stand_in_verify).domain == ALICE
    with pytest.raises(Refused, match="not for"):
        verify_heartbeat(raw, ALICE, "carol.media.collective", stand_in_verify)
    with pytest.raises(Refused, match="as its own"):
        verify_heartbeat(raw, "mallory.media.collective", BOB, stand_in_verify)
    with pytest.raises(Refused, match="relayed"):
        verify_statement(raw, stand_in_verify)


def test_messages_are_bounded() -> None:
    """Too large, or too many parts: refused by who would send it and by who receives it."""
    with pytest.raises(Refused, match="limit"):
        sign_message(statement(certificates=[b"x" * MAX_STATEMENT_BYTES]), stand_in_sign(ALICE))
    many = heartbeat(notices=[gossip_pb2.Notice()] * (MAX_REPEATED + 1))
    with pytest.raises(Refused, match="more than"):
        verify_heartbeat(sign_message(many, stand_in_sign(ALICE)), ALICE, BOB, stand_in_verify)


def test_versions_are_negotiated(monkeypatch: pytest.MonkeyPatch) -> None:
    """N speaks with N-1; two that share no version refuse each other."""
    now, before, after, later = (VersionRange("gossip", *pair) for pair in ((2, 1), (1, 1), (3, 2), (4, 3)))
    now.check(before.newest, before.oldest)
    now.check(after.newest, after.oldest)
    for one, other in ((before, after), (after, before), (now, later)):
        with pytest.raises(Refused, match="update the older"):
            one.check(other.newest, other.oldest)
    monkeypatch.setattr("collective.gossip.messages.GOSSIP", after)
    bob = an_engine(BOB)
    bob.start(b"", [ALICE], {}, 0.0)
    with pytest.raises(Refused):
        bob.receive(ALICE, sign_message(heartbeat(), stand_in_sign(ALICE)), 1.0)


def test_what_a_later_version_adds_to_a_heartbeat_is_passed_over() -> None:
    """N+1 that still speaks N: fields and kinds that are not known here change nothing, the rest of it counts."""
    bob = an_engine(BOB)
    bob.start(b"", [ALICE], {}, 0.0)
    later = b"\xf2\xac\x04\x06later!"  # field 9,806
    push = gossip_pb2.Push(head=feed_pb2.FeedHead(feed_id=b"f" * 32, head=feed_pb2.Position(seq=1, hash=b"h" * 32)))
    push.first_seq = 1
    push.entries.append(b"an entry")
    made = heartbeat(pushes=[push])
    made.version = 2
    made.probe.kind = 77  # type: ignore[assignment]
    message = gossip_pb2.GossipMessage.FromString(made.SerializeToString() + later)
    effects = bob.receive(ALICE, sign_message(message, stand_in_sign(ALICE)), 1.0)
    assert any(isinstance(effect, Deliver) for effect in effects)
    assert not any(answer.probe.kind for answer in opened(effects)), "no answer to a probe of an unknown kind"


def opened(effects: list[object]) -> list[gossip_pb2.GossipMessage]:
    """What is sent to alice."""
    signed = [gossip_pb2.SignedGossip.FromString(raw) for raw in sends(effects, ALICE)]
    return [gossip_pb2.GossipMessage.FromString(one.message) for one in signed]


def test_a_statement_of_a_later_version_is_passed_on_verbatim() -> None:
    """bob, who does not know what alice adds, tells carol of it byte for byte, so that her signature holds."""
    made = gossip_pb2.GossipMessage.FromString(statement().SerializeToString() + b"\xf2\xac\x04\x06later!")
    made.version = 2
    raw = sign_message(made, stand_in_sign(ALICE))
    bob = an_engine(BOB)
    bob.start(b"", [ALICE], {}, 0.0)
    bob.receive(
        ALICE, sign_message(heartbeat(statements=[gossip_pb2.SignedGossip.FromString(raw)]), stand_in_sign(ALICE)), 1.0
    )
    kept = bob.statements.get(ALICE)
    assert kept is not None
    assert kept.raw == raw
    assert verify_statement(kept.raw, stand_in_verify).domain == ALICE


@given(st.lists(st.integers(1, 3 * WINDOW), max_size=4 * WINDOW))
def test_a_stamp_is_taken_once(stamps: list[int]) -> None:
    """No stamp is taken twice, whatever the order; stamps in a growing order are all taken."""
    window = ReplayWindow()
    taken = [stamp for stamp in stamps if window.take(stamp)]
    assert len(taken) == len(set(taken))
    fresh = ReplayWindow()
    assert all(fresh.take(stamp) for stamp in sorted(set(stamps)))


def test_a_replayed_heartbeat_changes_nothing() -> None:
    """The same message again makes nobody alive, delivers nothing and is answered with a stamp only."""
    bob = an_engine(BOB)
    bob.start(b"", [ALICE], {}, 0.0)
    push = gossip_pb2.Push(
        head=feed_pb2.FeedHead(feed_id=b"f" * 32, head=feed_pb2.Position(seq=1, hash=b"h" * 32)),
        first_seq=1,
        entries=[b"entry"],
    )
    raw = sign_message(heartbeat(pushes=[push]), stand_in_sign(ALICE))
    first = bob.receive(ALICE, raw, 1.0)
    assert any(type(effect).__name__ == "Deliver" for effect in first)
    heard = bob.membership.peers[ALICE].last_seen
    again = bob.receive(ALICE, raw, 9.0)
    assert {type(effect) for effect in again} <= {Send, Persist}
    assert bob.membership.peers[ALICE].last_seen == heard


def test_an_older_statement_does_not_replace_a_newer_one() -> None:
    """Endpoints of the higher (incarnation, stamp) stay, in whatever order they come."""
    bob = an_engine(BOB)
    bob.start(b"", [ALICE], {}, 0.0)
    newer, older = statement(), statement()
    newer.incarnation, newer.endpoints[0].grpc = 4, "10.0.0.1:8001"
    signed = [gossip_pb2.SignedGossip.FromString(sign_message(each, stand_in_sign(ALICE))) for each in (newer, older)]
    bob.receive(ALICE, sign_message(heartbeat(statements=signed), stand_in_sign(ALICE)), 1.0)
    kept = bob.statements.get(ALICE)
    assert kept is not None
    assert kept.message.endpoints[0].grpc == "10.0.0.1:8001"


def test_counters_survive_a_restart() -> None:
    """A new life has a higher incarnation, and no stamp is used twice, also after a crash at any point."""
    engine, saved, used = an_engine(), b"", set[int]()
    for life in range(1, 4):
        engine = an_engine()
        effects = engine.start(saved, [BOB], {b"f" * 32: Head(1, b"e", 1, b"h")}, 0.0)
        assert engine.statements.incarnation == 1_700_000_000 + life - 1
        for step in range(3 * STAMP_BLOCK // 40 if life == 1 else 40):
            effects += engine.tick(step * 5.0)
        for effect in effects:
            if isinstance(effect, Persist):
                saved = effect.state
            elif isinstance(effect, Send):
                message = gossip_pb2.GossipMessage.FromString(gossip_pb2.SignedGossip.FromString(effect.raw).message)
                assert message.lamport not in used
                used.add(message.lamport)


def test_a_member_that_lost_its_counters_goes_on_above_them() -> None:
    """Others kept its last statement; it takes a higher incarnation as soon as it hears of it."""
    bob, alice = an_engine(BOB), an_engine()
    bob.start(b"", [ALICE], {}, 0.0)
    old = statement()
    old.incarnation = 3_000_000_000  # its clock was far ahead then
    signed = gossip_pb2.SignedGossip.FromString(sign_message(old, stand_in_sign(ALICE)))
    old_life = heartbeat(statements=[signed])
    old_life.lamport = 500
    bob.receive(ALICE, sign_message(old_life, stand_in_sign(ALICE)), 1.0)
    waiting = [(BOB, raw) for raw in sends(alice.start(b"", [BOB], {}, 0.0) + alice.tick(0.5), BOB)]
    for _ in range(20):
        if not waiting:
            break
        target, raw = waiting.pop(0)
        engine, source = (bob, ALICE) if target == BOB else (alice, BOB)
        waiting += [(e.peer, e.raw) for e in engine.receive(source, raw, 2.0) if isinstance(e, Send)]
    assert alice.statements.incarnation == 3_000_000_001


def test_the_bytes_are_these() -> None:
    """A statement and a heartbeat made once still read the same, and are made the same."""
    told = json.loads(GOLDEN.read_text())
    assert sign_message(statement(), stand_in_sign(ALICE)).hex() == told["statement"]
    push = gossip_pb2.Push(
        head=feed_pb2.FeedHead(
            feed_id=b"f" * 32, head=feed_pb2.Position(epoch_number=1, epoch_id=b"e" * 16, seq=5, hash=b"h" * 32)
        ),
        first_seq=5,
        entries=[b"entry"],
        after=ALICE,
        up_to=BOB,
    )
    full = heartbeat(
        pushes=[push],
        notices=[gossip_pb2.Notice(head=push.head, first_seq=5)],
        suspicions=[gossip_pb2.Suspicion(member=BOB, incarnation=2, accusers=[ALICE])],
        digest=gossip_pb2.Digest(
            heads=[push.head], stamps=[gossip_pb2.StatementStamp(member=BOB, incarnation=2, lamport=8)], wanted=[BOB]
        ),
        compare=True,
    )
    assert sign_message(full, stand_in_sign(ALICE)).hex() == told["heartbeat"]
    opened = verify_heartbeat(bytes.fromhex(told["heartbeat"]), ALICE, BOB, stand_in_verify)
    assert opened.message == full
    state = gossip_pb2.GossipState(format=1, incarnation=3, lamport=4137)
    assert state.SerializeToString().hex() == told["state"]


def test_a_member_with_many_endpoints_makes_statements_that_others_accept() -> None:
    endpoints = [feed_pb2.Endpoint(type="lan", grpc=f"192.0.2.{number}:8001") for number in range(MAX_ENDPOINTS + 1)]
    alice = an_engine()
    alice.start(b"", [BOB], {}, 0.0)
    alice.describe(endpoints, [], 0.0)
    made = alice.statements.get(ALICE)
    assert made is not None
    assert verify_statement(made.raw, stand_in_verify).message.endpoints == endpoints[:MAX_ENDPOINTS]


def test_what_waits_for_a_busy_peer_is_one_message_of_limited_size() -> None:
    alice = an_engine(busy={BOB})
    alice.start(b"", [BOB], {}, 0.0)
    alice.membership.heard(BOB, 1, 0.0)
    for seq in range(1, 11):
        assert not sends(alice.advanced(b"feed", Head(1, b"e", seq, b"h"), [(seq, bytes(20_000))], 0.0), BOB)
    (raw,) = sends(alice.flush(BOB), BOB)
    pushes = verify_heartbeat(raw, ALICE, BOB, stand_in_verify).message.pushes
    assert [len(push.entries) for push in pushes] == [1] * 3 + [0] * 7
    assert pushes[-1].head.head.seq == 10
    assert not alice.flush(BOB)


def test_heads_do_not_pile_up_for_a_busy_peer() -> None:
    alice = an_engine(busy={BOB})
    alice.start(b"", [BOB], {}, 0.0)
    alice.membership.heard(BOB, 1, 0.0)
    for seq in range(1, 2000):
        alice.advanced(bytes(32), Head(1, bytes(16), seq, bytes(32)), [], 0.0)
    assert sum(map(len, sends(alice.flush(BOB), BOB))) < 150_000


@pytest.mark.parametrize("probes", [1, 2])
def test_a_summary_covers_the_pushes_that_waited_with_it(probes: int) -> None:
    """With the summary from before the push, bob would take himself to have all that alice has."""
    alice, bob = an_engine(busy={BOB}), an_engine(BOB)
    alice.start(b"", [BOB], {}, 0.0)
    bob.start(b"", [ALICE], {}, 0.0)
    alice.statements.keep(bob.statements.get(BOB))
    bob.statements.keep(alice.statements.get(ALICE))
    alice.membership.heard(BOB, 1, 0.0)
    for nonce in range(probes):  # a message each; the push joins the first
        alice._probe(SendProbe(BOB, gossip_pb2.Probe.PING, nonce), with_summary=True)
    alice.advanced(b"feed", Head(1, b"e", 1, b"h"), [], 0.0)
    for raw in sends(alice.flush(BOB), BOB):
        bob.receive(ALICE, raw, 0.0)
    assert bob.membership.peers[ALICE].known == {b"feed": (1, 1)}
