"""Asks the router for ports by UPnP (IGD:1 and 2). A program: one request as JSON on stdin, one answer on stdout.

    {"gateway": "192.168.1.1", "own": "192.168.1.10", "lifetime_seconds": 3600, "ports": [[8001, 8001], [8002, 8002]]}
    {"opened": [[8001, 8001, 3600], [8002, 20417, 3600]], "address": "203.0.113.7"}        or {"error": "…"}

An error has the router's "address" too, if it answered that question.
`ports` are internal and wanted external ones; a lifetime of 0 withdraws them. It runs as a process of its own, without
keys and with little memory: what a router answers has no other limit. Only answers of the router itself count, not
those of other devices that claim to be one.
"""

import json
import random
import re
import resource
import socket
import sys
import time
from contextlib import ExitStack, suppress
from typing import Any
from urllib.parse import urlsplit

from collective.net.port_mapping.igd import IgdError, WanService, connected_service, wan_services
from collective.net.port_mapping.packets import NEEDED_PORTS

GROUP = ("239.255.255.250", 1900)
KINDS = (
    "urn:schemas-upnp-org:device:InternetGatewayDevice:1",
    "urn:schemas-upnp-org:device:InternetGatewayDevice:2",
    "urn:schemas-upnp-org:service:WANIPConnection:1",
    "urn:schemas-upnp-org:service:WANPPPConnection:1",
)
QUESTION = 'M-SEARCH * HTTP/1.1\r\nHOST: 239.255.255.250:1900\r\nMAN: "ssdp:discover"\r\nMX: 1\r\nST: {kind}\r\n\r\n'
SEARCH_SECONDS = 2.0
MAX_ANSWERS = 256  # looked at in one search
MAX_ANSWER_BYTES = 4096
MAX_MEMORY_BYTES = 1 << 30  # of this process
DESCRIPTION = "Collective"
OTHER_PORTS = range(20_000, 60_000)
TRIES = 3  # of those
# Errors of AddPortMapping. Source: WANIPConnection:2. Many routers answer 402, invalid arguments, to a lease that ends.
ONLY_WITHOUT_END = (725, 402)
TRY_ANOTHER = (718, 729, 606)  # another machine has the port; the router or a rule has it; it is not allowed

_LOCATION = re.compile(rb"^location:[ \t]*(http://[!-~]{1,400})[ \t]*\r?$", re.IGNORECASE | re.MULTILINE)


def description_of(answer: bytes, router: str) -> str:
    """The URL that an answer to a search names, "" when it is none of the router's own."""
    found = _LOCATION.search(answer)
    if found is None or not answer.startswith(b"HTTP/1.1 200"):
        return ""
    url = found[1].decode("ascii")
    try:
        return url if urlsplit(url).hostname == router else ""
    except ValueError:
        return ""


def _search(router: str, own: str) -> str:
    """Where the router describes itself, "" when it does not speak UPnP. Source: UPnP Device Architecture 1.1."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as search:
        search.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 2)
        search.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(own))
        search.bind((own, 0))
        for kind in KINDS:
            search.sendto(QUESTION.format(kind=kind).encode(), GROUP)
        deadline = time.monotonic() + SEARCH_SECONDS
        for _ in range(MAX_ANSWERS):
            search.settimeout(max(0.001, deadline - time.monotonic()))
            try:
                answer, sender = search.recvfrom(MAX_ANSWER_BYTES)
            except OSError:
                return ""
            if sender[0] == router and (url := description_of(answer, router)):
                return url
    return ""


def reply(request: dict[str, Any]) -> dict[str, Any]:
    """Do what one request asks."""
    router, own, lifetime = str(request["gateway"]), str(request["own"]), int(request["lifetime_seconds"])
    address = None
    try:
        if not (url := _search(router, own)):
            return {"error": f"the router {router} does not answer to UPnP"}
        service = connected_service(wan_services(url))
        if not lifetime:
            for internal, external in request["ports"]:
                if _mapping_of(service, external) == (own, internal):
                    service.call("DeletePortMapping", **_port(external))
            return {"opened": []}
        with suppress(IgdError, OSError):
            address = service.call("GetExternalIPAddress").get("NewExternalIPAddress", "")
        return {"opened": _open_all(service, own, request["ports"], lifetime), "address": address or ""}
    except IgdError as error:
        return {"error": f"the router refuses to open a port: {error}", "address": address}
    except OSError as error:
        return {"error": f"the router {router} does not answer to UPnP: {error}"}


def _open_all(service: WanService, own: str, ports: list[list[int]], lifetime: int) -> list[list[int]]:
    """When a needed one fails, those opened for good are closed again: the caller would never learn of them."""
    opened: list[list[int]] = []
    with ExitStack() as undo:
        for internal, wanted in ports:
            try:
                external, granted = _open(service, own, internal, wanted, lifetime)
            except IgdError:
                if len(opened) < NEEDED_PORTS:
                    raise
                continue
            opened.append([internal, external, granted])
            if not granted:
                undo.callback(service.call, "DeletePortMapping", **_port(external))
        undo.pop_all()
    return opened


def _open(service: WanService, own: str, internal: int, wanted: int, lifetime: int) -> tuple[int, int]:
    """Map a port: (external port, lifetime, 0 for permanent). Mappings of other machines or programs are left alone."""
    refusal = IgdError(0, "all ports that were tried lead elsewhere")
    substitutes = random.Random(f"{own}:{internal}").sample(OTHER_PORTS, TRIES)  # the same each time
    for external in (wanted, *substitutes):
        if _mapping_of(service, external) in (None, (own, internal)):
            try:
                return external, _add(service, own, internal, external, lifetime)
            except IgdError as error:
                if error.code not in TRY_ANOTHER:
                    raise
                refusal = error
    raise refusal


def _add(service: WanService, own: str, internal: int, external: int, lifetime: int) -> int:
    """Returns the lifetime that the router accepts."""
    mapping = {
        **_port(external),
        "NewInternalPort": internal,
        "NewInternalClient": own,
        "NewEnabled": 1,
        "NewPortMappingDescription": DESCRIPTION,
    }
    try:
        service.call("AddPortMapping", **mapping, NewLeaseDuration=lifetime)
    except IgdError as error:
        if error.code not in ONLY_WITHOUT_END:
            raise
        service.call("AddPortMapping", **mapping, NewLeaseDuration=0)
        return 0
    return lifetime


def _mapping_of(service: WanService, external: int) -> tuple[str, int] | None:
    """The machine and port behind an external port; None when it is free, or the router does not say."""
    try:
        found = service.call("GetSpecificPortMappingEntry", **_port(external))
        return found["NewInternalClient"], int(found["NewInternalPort"])
    except IgdError, LookupError, ValueError:
        return None


def _port(external: int) -> dict[str, object]:
    """The arguments that name a mapping, in the order of the service's description, which some routers insist on."""
    return {"NewRemoteHost": "", "NewExternalPort": external, "NewProtocol": "TCP"}


def main() -> None:
    """Answer the request on stdin."""
    resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    print(json.dumps(reply(json.loads(sys.stdin.readline()))))


if __name__ == "__main__":
    main()
