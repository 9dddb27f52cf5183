"""`dashboard`: prints the link to the home's web page."""

import click

from collective.cli.arguments import current_folder
from collective.cli.calls import read_status
from collective.cli.printing import json_option, note, print_result, wants_json
from collective.core.errors import Refused
from collective.daemon.dashboard_link import dashboard_links, dashboard_token, make_dashboard_token
from collective.daemon.home_folder import HomeFolder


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
    address = _address(home)
    token = (not new_link and dashboard_token(home)) or make_dashboard_token(home)
    links = dashboard_links(address, token)
    print_result({"links": links}, links)
    if not wants_json() and any("//127." in link or "//[::1]" in link for link in links):
        note(
            "it opens on this machine alone; for a phone start the coordinator with --http and an address it can reach"
        )


def _address(home: HomeFolder) -> str:
    """HOST:PORT of the pages. Raises: Unreachable (no coordinator), Refused (it serves none)."""
    home.check()
    document = read_status(home, need_running=True)
    if address := document.get("http"):
        return str(address)
    reasons = [row for row in document["findings"] if row.get("kind") == "http-port"]
    if reasons:
        raise Refused(reasons[0]["message"], reasons[0]["mend"])
    raise Refused("this home's coordinator serves no pages", "start it without `--http none`")
