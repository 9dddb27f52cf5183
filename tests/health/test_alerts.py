"""Who is told of what, and when: weeks in simulated time, and names that others chose."""

import json
from collections.abc import Iterable

import pytest

from collective.core.address import FederatedAddress
from collective.core.sizes import format_count
from collective.health import Finding
from collective.health.alert_messages import MOST_BYTES, write_alert, write_webhook
from collective.health.alerts import AlertState, DueAlerts
from collective.health.expected_absence import parse_machine_names, without_expected

LOOK = 30.0
DAY = 86400.0
BOB, CAROL = "bob.media.collective", "carol.media.collective"


def away(domain: str, text: str = "cannot be reached") -> Finding:
    return Finding("warning", f"{domain} {text}", "", "member-down", domain)


def live(state: AlertState, hours: Iterable[tuple[float, list[Finding]]], accepts: bool = True) -> list[DueAlerts]:
    """The messages of a time in which it was so for so many hours each."""
    sent = []
    for length, findings in hours:
        for _ in range(round(length * 3600 / LOOK)):
            if due := state.look(findings, LOOK):
                sent.append(due)
                if accepts:
                    state.accepted(due)
                else:
                    state.failed()
    return sent


def test_a_router_that_reconnects_every_night_is_no_news_and_a_burnt_home_is() -> None:
    """A week, restarted every day: silence; then one message, and none again."""
    state = AlertState()
    both = [away(BOB), away(CAROL)]
    for _ in range(7):
        assert live(state, [(23.9, []), (0.1, both)]) == []
        state = AlertState.read(json.loads(json.dumps(state.to_document())))
    (told,) = live(state, [(7 * 24, [away(BOB)])])
    assert told == DueAlerts((away(BOB),), ())


def test_a_problem_is_told_once_and_once_when_it_is_over() -> None:
    """Its figures may change meanwhile, and it may be gone for a moment."""
    state = AlertState()
    few, many = (Finding("warning", f"{count} files lack copies", "", "copies-missing", "/media") for count in (1, 99))
    sent = live(state, [(1, [few]), (1, [many]), (0.1, []), (5, [few]), (1, []), (5, [])])
    assert [(len(due.new), len(due.over)) for due in sent] == [(1, 0), (0, 1)]
    assert state.problems == {}


def test_all_that_is_due_goes_in_one_message_that_is_repeated_until_it_is_accepted() -> None:
    state = AlertState()
    refused = live(state, [(24, [away(BOB), away(CAROL)])], accepts=False)
    assert {len(due.new) for due in refused} == {2}
    assert 24 < len(refused) < 40  # at most hourly in the end
    assert len(live(state, [(24, [away(BOB), away(CAROL)])])) == 1


def test_a_problem_that_ended_while_no_message_arrived_is_reported_as_over() -> None:
    """Such as an outage of the home's own line. That message also ends the warning that alerts do not arrive."""
    state = AlertState()
    assert live(state, [(3, [away(BOB)])], accepts=False)
    assert live(state, [(2, [])]) == [DueAlerts((), (away(BOB),))]


def test_a_problem_that_is_there_most_of_the_time_is_reported() -> None:
    """A process that crashes again and again; one that is away for a minute in five causes no alert."""
    assert len(live(AlertState(), [(4 / 60, [away(BOB)]), (1 / 60, [])] * 50)) == 1
    assert live(AlertState(), [(1 / 60, [away(BOB)]), (4 / 60, [])] * 50) == []


def test_a_warning_that_becomes_an_error_is_reported_again_once() -> None:
    little, nothing = (Finding(severity, severity, "", "home-disk-full") for severity in ("warning", "error"))
    sent = live(AlertState(), [(1, [little]), (1, [nothing])] * 3)
    assert [due.new for due in sent] == [(little,), (nothing,)]


def test_a_machine_that_is_not_always_on_raises_no_alarm() -> None:
    """Nor does what follows: copies that cannot be read while it sleeps. A file that another home lacks still does."""
    own = FederatedAddress("coord", "alice.media.collective")
    sleepers = parse_machine_names(["carol", "node-02", "dave@media.collective"], own, "media.collective")
    assert {CAROL, "node-02@alice.media.collective", "dave.media.collective"} <= sleepers
    films = Finding("error", "/films: 3 files cannot be read now", "", "unreadable", "/films")
    photos = Finding("error", "/photos: 3 files cannot be read now", "", "unreadable", "/photos")
    problems, notes = without_expected(
        [away(BOB), away(CAROL), films, photos], sleepers, {"/films": (CAROL,), "/photos": (BOB, CAROL)}
    )
    assert problems == [photos, away(BOB)], "errors first, for the first line of `status`"
    assert [note.severity for note in notes] == ["note", "note"]


HOSTILE = 'x\r\nBcc: eve@example.org\r\n\r\n<script>alert("1")</script>\x1b[2J\u202e'


@pytest.mark.parametrize("kind", ["ntfy", "gotify", "apprise", "json"])
def test_hostile_names_stay_text(kind: str) -> None:
    """No line, header or command of their own, in any form; and the receiver's limit holds."""
    alert = write_alert("alice.media.collective", DueAlerts((away(HOSTILE),), ()))
    assert "\n" not in alert.title
    assert len(alert.text.splitlines()) == 2
    assert alert.text.isprintable() or set(alert.text) - set(filter(str.isprintable, alert.text)) == {"\n"}
    request = write_webhook(kind, "https://example.org/topic", "secret", alert)
    assert "secret" not in json.dumps(request.document)
    assert all(value.isprintable() for value in request.headers.values())
    many = write_alert("alice", DueAlerts(tuple(away(f"{HOSTILE}{number}") for number in range(500)), ()))
    assert len(many.text.encode()) < MOST_BYTES + 100
    assert many.title.endswith("and 499 more")


def test_each_receiver_gets_its_own_form() -> None:
    alert = write_alert("alice", DueAlerts((away(BOB),), ()))
    ntfy = write_webhook("ntfy", "https://ntfy.example.org/push/alarms", "tk_1", alert)
    assert (ntfy.url, ntfy.document["topic"]) == ("https://ntfy.example.org/push", "alarms")
    gotify = write_webhook("gotify", "https://gotify.example.org/", "A1", alert)
    assert (gotify.url, gotify.headers) == ("https://gotify.example.org/message", {"X-Gotify-Key": "A1"})
    apprise = write_webhook("apprise", "http://apprise:8000/notify/home", "", alert)
    assert (apprise.document["type"], apprise.document["body"]) == ("warning", alert.text)
    plain = write_webhook("json", "http://localhost:1/hook?x=1", "", alert)
    assert plain.document["new"][0]["kind"] == "member-down"


@pytest.mark.parametrize("subject", [f"node-01@{BOB}", ""])
def test_the_problems_of_a_disk_are_not_over_because_it_died(subject: str) -> None:
    """A coordinator's own node that has never started is reported without a subject."""
    state = AlertState()
    broken = Finding("warning", "it set 9 broken chunks aside", "", "chunks-broken", f"node-01@{BOB}")
    down = Finding("error", "it does not answer", "", "node-down", subject)
    assert [due.over for due in live(state, [(1, [broken]), (1, [down])])] == [(), ()]
    assert live(state, [(1, [])]) == [DueAlerts((), (broken, down))]


@pytest.mark.parametrize(
    ("first", "graver"),
    [
        (("member-node-down", f"node-02@{BOB}"), ("member-down", BOB)),
        (("member-slow", BOB), ("member-down", BOB)),
        (("copies-failing", BOB), ("member-down", BOB)),
        (("member-down", BOB), ("member-left", BOB)),
        (("copies-away", "/media"), ("unreadable", "/media")),
    ],
)
def test_a_problem_is_not_over_because_it_got_worse(first: tuple[str, str], graver: tuple[str, str]) -> None:
    state, before, after = AlertState(), Finding("warning", "", "", *first), Finding("warning", "", "", *graver)
    assert [due.over for due in live(state, [(1, [before]), (1, [after])])] == [(), ()]
    elsewhere = Finding("warning", "", "", graver[0], "another")
    assert live(state, [(1, [elsewhere])])[0].over == (before, after)


def test_further_lost_files_are_reported_but_not_each_alone() -> None:
    def lost(count: int) -> list[Finding]:
        return [Finding("error", f"{format_count(count, 'file')} cannot be read whole", "", "files-lost")]

    state = AlertState()
    assert len(live(state, [(1, lost(1))])) == 1
    sent = live(state, [*((0.01, lost(count)) for count in range(995, 1005)), (1, lost(1005)), (1, lost(3))])
    assert [due.new for due in sent] == [tuple(lost(995)), tuple(lost(1005))]
