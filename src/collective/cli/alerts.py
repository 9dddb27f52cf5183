"""`alerts test`: checks that alerts arrive."""

from contextlib import suppress
from pathlib import Path

import click

from collective.cli.arguments import config_option, current_home
from collective.cli.calls import read_status
from collective.cli.printing import json_option, note, print_result, say_lines
from collective.core.errors import CollectiveError, Misconfigured
from collective.daemon.alert_senders import alert_senders
from collective.health import Finding
from collective.health.alert_messages import write_alert
from collective.health.alerts import DueAlerts


@click.group()
def alerts() -> None:
    """Messages about problems, by e-mail or to your phone."""


@alerts.command()
@config_option("Configuration file, as given to the coordinator (default: config.json in the home).")
@json_option
def test(config_file: Path | None) -> None:
    """Send a test message to all recipients that `alerts` in the configuration names."""
    home = current_home(config_file)
    home.check()
    config = home.config()
    senders = list(alert_senders(config.alerts))
    if not senders:
        raise Misconfigured(
            f"{home.config_path} names no address for alerts",
            'for a phone with the app ntfy: "alerts": {"webhooks": [{"type": "ntfy", "url": "https://ntfy.sh/TOPIC"}]}',
        )
    finding = Finding("note", "this is a test: alerts of this home arrive", "nothing is to be done", "test")
    alert = write_alert(config.federation.member_domain, DueAlerts((finding,), ()))
    rows = []
    for sender in senders:
        try:
            accepted, reason = True, sender.send(alert)
        except CollectiveError as error:
            accepted, reason = False, str(error)
        rows.append({"to": sender.name, "accepted": accepted, "reason": reason})
        result = f"accepted{reason and ', but '}{reason}" if accepted else reason
        say_lines(f"{sender.name}: {result}".split("\n"))
    with suppress(CollectiveError):
        if home.listening_process() and any(one["kind"] == "config" for one in read_status(home)["notes"]):
            note("the coordinator uses an earlier configuration, also for its alerts: restart it")
    print_result({"sent": rows})
    if not all(row["accepted"] for row in rows):
        raise SystemExit(1)
