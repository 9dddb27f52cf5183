"""The dashboard says whether everything is safe, to whoever has the link, and shows text as text."""

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urljoin

import pytest
from aiohttp import ClientResponse, ClientSession, CookieJar
from support.dashboards import NOW, Served, access, finding, node, peer, report, store

from collective.web.dashboard.speeds import Speeds
from collective.web.dashboard.view import make_view, plain, span

HOSTILE = "</script><img src=x onerror=alert(1)>\u202e"


@asynccontextmanager
async def visited(served: Served) -> AsyncIterator[tuple[ClientSession, str]]:
    """A browser that has never been there, and the address."""
    async with served.open() as url, ClientSession(cookie_jar=CookieJar(unsafe=True)) as browser:
        yield browser, url


async def first_news(response: ClientResponse) -> dict[str, str]:
    await response.content.readline()
    news: dict[str, str] = json.loads((await response.content.readline()).removeprefix(b"data: "))
    return news


async def test_the_link_opens_it_and_the_browser_remembers() -> None:
    served = Served()
    async with visited(served) as (browser, url):
        for wrong in ("/", "/?token=", "/?token=wrong", "/?token=%ff", "/dashboard/events"):
            async with browser.get(url + wrong) as answer:
                assert answer.status == 401
                assert "alice" not in await answer.text()
        async with browser.get(f"{url}/?token={served.token}") as answer:
            assert answer.status == 200
            assert answer.url.query_string == ""
            assert "Everything is safe." in await answer.text()
        async with browser.get(url) as answer:
            assert answer.status == 200
        served.token = "another"
        async with browser.get(url) as answer:
            assert answer.status == 401


@pytest.mark.parametrize(("headers", "is_secure"), [({}, False), ({"X-Forwarded-Proto": "https"}, True)])
async def test_the_cookie_is_secure_behind_an_https_proxy(headers, is_secure) -> None:
    served = Served()
    async with (
        visited(served) as (browser, url),
        browser.get(f"{url}/?token={served.token}", headers=headers, allow_redirects=False) as answer,
    ):
        (cookie,) = answer.cookies.values()
    assert bool(cookie["secure"]) is is_secure


async def test_it_changes_nothing_and_loads_nothing_from_elsewhere() -> None:
    served = Served()
    async with visited(served) as (browser, url):
        for method in ("POST", "PUT", "DELETE"):
            async with browser.request(method, url) as answer:
                assert answer.status == 405
        async with browser.get(f"{url}/?token={served.token}") as answer:
            policy, page = answer.headers["Content-Security-Policy"], await answer.text()
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        parts = re.findall(r"(?:src|href)=\"([^\"]*)\"", page)
        assert parts
        for part in parts:
            async with browser.get(f"{url}/{part}") as answer:
                assert answer.status == 200
                assert not re.search(r"https?://(?!www\.w3\.org/2000/svg)", await answer.text())


async def test_no_link_leaves_the_path_that_a_reverse_proxy_gives_it() -> None:
    served, outside = Served(), "https://nas.example.org/collective/"
    async with visited(served) as (browser, url):
        async with browser.get(f"{url}/?token={served.token}", allow_redirects=False) as answer:
            links = [answer.headers["Location"]]
        for page in ("/", "/dashboard/script.js"):
            async with browser.get(url + page) as answer:
                links += re.findall(r"(?:src=|href=|EventSource\()\"([^\"]*)\"", await answer.text())
    assert len(links) == 5
    assert all(urljoin(outside, link).startswith(outside) for link in links)


async def test_names_stay_text() -> None:
    """In the page and in what is sent to it later."""
    served = Served(
        report(
            datastores=[store(f"/{HOSTILE}", "bob")],
            peers=[peer(HOSTILE)],
            federation=HOSTILE,
            findings=[finding("warning", HOSTILE, HOSTILE)],
            nodes=[node(HOSTILE, storage_path=HOSTILE)],
        ),
        access(grants=[{"path": HOSTILE, "subject": HOSTILE, "rights": ["read"], "until": None}]),
    )
    async with visited(served) as (browser, url):
        async with browser.get(f"{url}/?token={served.token}") as answer:
            page = await answer.text()
        async with browser.get(f"{url}/dashboard/events") as answer:
            news = await first_news(answer)
    for text in (page, "".join(news.values())):
        assert "<img" not in text
        assert "\u202e" not in text
        assert text.count("&lt;img src=x") >= 6


async def test_it_costs_nothing_while_nobody_looks() -> None:
    """One look for the page, and one for its news when it is opened."""
    served = Served()
    async with visited(served) as (browser, url):
        assert served.looks == 0
        async with browser.get(f"{url}/?token={served.token}"):
            pass
        assert served.looks == 1


@pytest.mark.parametrize(
    ("changed", "tone", "answer"),
    [
        ({}, "good", "Everything is safe."),
        ({"notes": [finding("note", "", "", "recovery")]}, "good", "Everything works, and all copies are there."),
        ({"findings": [finding("warning", "a", "b")]}, "warn", "Your files are safe. Something needs attention."),
        (
            {"datastores": [store("/m", being_checked=2)], "copies_being_checked": 2},
            "quiet",
            "Your copies are being checked.",
        ),
        (
            {"datastores": [store("/m", below_target=2)]},
            "warn",
            "All files can be read. Some copies are still missing.",
        ),
        ({"findings": [finding("error", "a", "b")]}, "bad", "Your files can be read, but something is broken."),
        (
            {
                "findings": [finding("error", "a", "b", "node-down") | {"subject": "node-02"}],
                "nodes": [report()["nodes"][0] | {"address": "node-02", "answers": False, "empty": True}],
            },
            "bad",
            "Your files can be read, but something is broken.",
        ),
        (
            {"findings": [finding("error", "a", "b", "node-down")]},
            "bad",
            "A storage node does not answer. What lies on it alone cannot be read now.",
        ),
        (
            {"datastores": [store("/m", unreadable_now=1)]},
            "bad",
            "1\u00a0file can be read again when a home or disk answers that is off now.",
        ),
        (
            {"datastores": [store("/m", unreadable_now=1, without_holder=1)]},
            "bad",
            "Some files cannot be read: no home is known to hold all of their content.",
        ),
        ({"findings": [finding("error", "a", "b", "files-lost")]}, "bad", "Some files cannot be read whole."),
        ({"datastores": [store("/m", unreadable_now=None)], "available": None}, "quiet", "The state is not known yet."),
        ({"pending": [{"changes": 1, "state": "waiting"}]}, "quiet", "Some changes are not in the library yet."),
        ({"datastores": []}, "good", "Everything is safe."),
        (
            {"object_store_errors": True},
            "bad",
            "An object store reports errors. What lies in it alone may be out of reach now.",
        ),
        (
            {"datastores": [store("/m", unreadable_now=1)], "notes": [finding("note", "a", "b", "unreadable")]},
            "quiet",
            "All is well. A machine is off that is not always on.",
        ),
    ],
)
def test_is_everything_safe(changed: dict[str, Any], tone: str, answer: str) -> None:
    """The first thing on the page."""
    view = make_view(report(**changed), access(), {}, NOW)
    assert (view.tone, view.answer) == (tone, answer)


def test_a_machine_that_may_be_off_looks_calm() -> None:
    """As the owner said in `alerts.not_always_on`."""
    away = peer("carol", connected=False, state="dead")
    note = finding("note", "a", "b", "member-down") | {"subject": away["member"]}
    tones = [make_view(report(peers=[away], notes=notes), access(), {}, NOW).homes[1].tone for notes in ([], [note])]
    assert tones == ["bad", "quiet"]


def test_another_note_about_a_silent_member_does_not_make_it_look_calm() -> None:
    """Its disks were full before it went; nobody said that it may be off."""
    away = peer("carol", connected=False, state="dead")
    down = finding("warning", "a", "b", "member-down") | {"subject": away["member"]}
    full = finding("note", "a", "b", "member-full") | {"subject": away["member"]}
    row = make_view(report(peers=[away], findings=[down], notes=[full]), access(), {}, NOW).homes[1]
    assert (row.tone, row.state) == ("bad", "does not answer")


def test_a_disk_is_nearly_full_when_status_says_so() -> None:
    """Also when it has no inodes left, however little of its space is used."""
    disk = node("node-01", used_bytes=1000)
    full = finding("warning", "a", "b", "disk-full") | {"subject": disk["address"]}
    (row,) = make_view(report(nodes=[disk], findings=[full]), access(), {}, NOW).disks
    assert (row.tone, row.state) == ("warn", "nearly full")


def test_a_disk_that_was_missing_at_the_start_is_no_missing_option() -> None:
    down = finding("error", "the storage node has not started yet", "b", "node-down")
    pages = [make_view(report(nodes=[], findings=found), access(), {}, NOW) for found in ([], [down])]
    assert ["--storage" in page.without_disks for page in pages] == [True, False]


def test_a_read_only_disk_is_not_shown_as_well() -> None:
    disk = node("node-01", used_bytes=1000, capacity_bytes=1000, free_bytes=0, read_only=True)
    (row,) = make_view(report(nodes=[disk]), access(), {}, NOW).disks
    assert (row.tone, row.state) == ("bad", "read-only")


def test_no_copies_are_claimed_for_files_that_have_no_chunks() -> None:
    stores = [store("/backups", files=2, replicas=3, files_by_copies={}, copies_by_member={}, survives="")]
    (row,) = make_view(report(datastores=stores), access(), {}, NOW).stores
    assert (row.tone, row.state) == ("quiet", "very small files only")


def test_transfers_say_how_long() -> None:
    """From what arrived since somebody looks; nothing is made up before."""
    speeds = Speeds()
    row = {"domain": "bob.media.collective", "size_bytes": 4000, "missing": 2, "missing_bytes": 3000, "moved_bytes": 50}
    assert speeds.note([row], 0.0) == {}
    row = row | {"missing_bytes": 2000, "moved_bytes": 1050}
    told = speeds.note([row], 10.0)
    assert told == {"bob.media.collective": 100.0}
    (transfer,) = make_view(report(), access(copies=[row]), told, NOW).transfers
    assert (transfer.state, transfer.share) == ("about 20\u00a0seconds left", 0.5)
    assert speeds.note([row | {"moved_bytes": 0}], 20.0) == {}


def test_a_friends_full_disk_is_not_called_this_homes() -> None:
    row = {"domain": "bob.media.collective", "size_bytes": 4000, "missing": 2, "missing_bytes": 3000}
    refusal = {"member": row["domain"], "reason": "the storage of this home is full: nothing is free"}
    (transfer,) = make_view(report(transfers=[refusal]), access(copies=[row]), {}, NOW).transfers
    assert (transfer.state, transfer.facts[-1]) == ("waits", "its storage is full: nothing is free")


def test_words() -> None:
    assert plain("a\u202eb\nc") == "a\\u202eb\\nc"
    assert plain("e" + "\u0301" * 50) == "e" + "\u0301" * 3
    assert len(plain("x" * 5000)) < 170
    assert span(5400) == "2\u00a0hours"
    assert span(80) == "80\u00a0seconds"


def test_only_a_grant_to_every_member_is_shown_as_one() -> None:
    subjects = ["*@media.collective", "*@bob.media.collective", "*@*.example.org"]
    grants = [{"path": "/media", "subject": subject, "rights": ["read"], "until": None} for subject in subjects]
    view = make_view(report(), access(grants=grants), {}, NOW)
    assert [row.name for row in view.grants] == ["every member", *subjects[1:]]
