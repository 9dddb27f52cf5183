"""`dashboard`: prints the link to the home's web page."""

from __future__ import annotations

import click

from collective.cli.arguments import current_folder
from collective.cli.calls import read_status
from collective.cli.printing import json_option, note, print_result, wants_json
from collective.core.errors import Refused
from collective.daemon.dashboard_link import dashboard_links, dashboard_token, make_dashboard_token


@click.command()
@click.option(
    "--new-link",
    is_flag=True,
    help="Create a new link. The old one stops working, also in browsers that have opened it.",
)
@json_option
def dashboard(new_link: bool) -> None:
    """Print the link to this home's dashboard, a web page that says whether everything is safe.

    Anyone with the link can view the page, and cannot change anything. The browser remembers the link.
    """
    home = current_folder()
    home.check()
    document = read_status(home, need_running=True)
    if not (address := document.get("http")):
        for finding in document["findings"]:
            if finding.get("kind") == "http-port":
                raise Refused(finding["message"], finding["mend"])
        raise Refused("this home's coordinator serves no pages", "start it without `--http none`")
    token = (not new_link and dashboard_token(home)) or make_dashboard_token(home)
    links = dashboard_links(address, token)
    print_result({"links": links}, links)
    if not wants_json() and any("//127." in link or "//[::1]" in link for link in links):
        note(
            "it opens on this machine alone; for a phone start the coordinator with --http and an address it can reach"
        )
