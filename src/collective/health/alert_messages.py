"""The text of an alert, and its form for each kind of receiver.

It contains names that others chose. They stay text: a character that would begin a line, a header or a terminal's
command is escaped, and everything structured is JSON.

Source: docs.ntfy.sh/publish ("Publish as JSON", "Limitations"), gotify.net/docs/pushmsg, github.com/caronc/apprise-api.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any
from urllib.parse import urlsplit

from collective.core.errors import Misconfigured
from collective.core.printable import printable
from collective.health.alerts import DueAlerts

MOST_BYTES = 3900  # ntfy makes a file of a message beyond 4,096
MOST_TITLE_CHARACTERS = 120
APPRISE_REFUSALS = {
    204: ("it has no addresses to send to", "save a configuration under that key there"),
    424: (  # the answer does not say whether any address was reached
        "some or all of its addresses failed, or all have tags",
        "its log says which; addresses with tags need ?tag=NAME at the end of the URL",
    ),
}


@dataclass(frozen=True)
class Alert:
    """`title` is one line, `text` the whole; `urgent` when files cannot be read or something is broken."""

    home: str
    title: str
    text: str
    urgent: bool
    due: DueAlerts


@dataclass(frozen=True)
class WebRequest:
    """A POST with a JSON body. `refusals`: the cause and the remedy for each status that means a failure here."""

    url: str
    document: Mapping[str, Any]
    headers: Mapping[str, str]
    refusals: Mapping[int, tuple[str, str]] = field(default_factory=dict)


def write_alert(home: str, due: DueAlerts) -> Alert:
    """Compose the message. `home`: the member that sends it."""
    first = (due.new or due.over)[0]
    count = len(due.new) + len(due.over)
    more = f" and {count - 1} more" if count > 1 else ""
    title = f"{'Over: ' if not due.new else ''}{printable(first.message)}"
    most = MOST_TITLE_CHARACTERS - len(more)
    text = "\n".join(_lines(home, due))
    if len(text.encode()) > MOST_BYTES:
        cut = text.encode()[:MOST_BYTES].decode(errors="ignore")
        text = f"{cut[: cut.rfind(chr(10))]}\n… collective status shows all of them"
    return Alert(
        home=home,
        title=(title if len(title) <= most else title[: most - 1] + "…") + more,
        text=text,
        urgent=any(finding.severity == "error" for finding in due.new),
        due=due,
    )


def _lines(home: str, due: DueAlerts) -> Iterator[str]:
    for finding in due.new:
        yield f"{finding.severity}: {printable(finding.message)}"
        if finding.mend:
            yield f"  {printable(finding.mend)}"
    for finding in due.over:
        yield f"over: {printable(finding.message)}"
    yield f"Reported by {home}."


def write_webhook(kind: str, url: str, token: str, alert: Alert) -> WebRequest:
    """For a receiver of this kind. Raises: Misconfigured (no topic in the URL of an ntfy)."""
    parts = urlsplit(url)
    if kind == "ntfy":
        server, _, topic = parts.path.rstrip("/").rpartition("/")
        if not topic:
            raise Misconfigured("its URL names no topic", "write it as https://ntfy.sh/TOPIC")
        document: dict[str, Any] = {
            "topic": topic,
            "title": alert.title,
            "message": alert.text,
            "priority": 4 if alert.urgent else 3,
            "tags": ["warning" if alert.due.new else "white_check_mark"],
        }
        return WebRequest(parts._replace(path=server or "/").geturl(), document, _bearer(token))
    if kind == "gotify":
        path = f"{parts.path.rstrip('/').removesuffix('/message')}/message"
        document = {"title": alert.title, "message": alert.text, "priority": 8 if alert.urgent else 5}
        headers = {"X-Gotify-Key": token} if token else {}
        return WebRequest(parts._replace(path=path).geturl(), document, headers)
    if kind == "apprise":
        state = "failure" if alert.urgent else "warning" if alert.due.new else "success"
        document = {"title": alert.title, "body": alert.text, "type": state, "format": "text"}
        return WebRequest(url, document, _bearer(token), APPRISE_REFUSALS)
    document = {
        "home": alert.home,
        "title": alert.title,
        "text": alert.text,
        "new": [asdict(finding) for finding in alert.due.new],
        "over": [asdict(finding) for finding in alert.due.over],
    }
    return WebRequest(url, document, _bearer(token))


def _bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"} if token else {}
