"""`mdns`: announces one home in the local network until stdin ends. Hidden.

A coordinator of the first release that still runs after an upgrade starts it. Nodes and clients start `--search`.
"""

import asyncio
import json
import signal
import sys
from dataclasses import asdict

import click

from collective.cli.printing import print_json
from collective.core.observe import Field, Observer, Severity
from collective.daemon.mdns import LocalDiscovery, find_homes
from collective.daemon.runtime import run


@click.command(hidden=True)
@click.option("--search", is_flag=True)
@click.option("--member", default="")
@click.option("--root", default="")
@click.option("--host", default="")
@click.option("--port", type=int, default=0)
@click.option("--lane", "data_port", type=int, default=0)
def mdns(search: bool, member: str, root: str, host: str, port: int, data_port: int) -> None:
    """Announce a home and answer questions until stdin ends; or list the homes that are announced.

    A question is a line `{"member": DOMAIN}`, its answer a line `{"member": DOMAIN, "places": [HOST:PORT]}`.
    """
    if search:
        print_json([asdict(home) for home in run(find_homes())])
        return
    run(_announce(LocalDiscovery(member, root, _Lines()), host, port, data_port))


class _Lines(Observer):
    """Events as lines on stdout."""

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        if name == "mdns.announced":
            print_json({"announced": str(fields["addresses"]).split(", ")})
        else:
            print_json({"unavailable": fields["reason"]})


async def _announce(discovery: LocalDiscovery, host: str, port: int, data_port: int) -> None:
    loop = asyncio.get_running_loop()
    questions = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(questions), sys.stdin)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        loop.add_signal_handler(number, questions.feed_eof)
    announcing = asyncio.create_task(discovery.run(host, port, data_port))
    while line := await questions.readline():
        member = json.loads(line)["member"]
        print_json({"member": member, "places": await discovery.places(member)})
    announcing.cancel()
    await asyncio.wait([announcing])
