"""Calls to a router's UPnP services that connect it to the internet: WANIPConnection and WANPPPConnection.

Sources: UPnP Device Architecture 1.1 (descriptions, SOAP), UPnP Forum WANIPConnection:2.
"""

import http.client
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import urljoin, urlsplit
from xml.etree import ElementTree
from xml.sax.saxutils import escape

TIMEOUT_SECONDS = 5.0  # for each answer
MAX_ANSWER_BYTES = 256 << 10
KINDS = ("urn:schemas-upnp-org:service:WANIPConnection:", "urn:schemas-upnp-org:service:WANPPPConnection:")
CONNECTED = ("connected", "up")
MALFORMED = 0  # instead of a code: the answer is none of UPnP
ENVELOPE = (
    '<?xml version="1.0"?>\r\n<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"'
    ' s:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body><u:{action} xmlns:u="{kind}">{arguments}'
    "</u:{action}></s:Body></s:Envelope>\r\n"
)


class IgdError(Exception):
    """The router refuses. `code`: of UPnP, or `MALFORMED`."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"{text} (UPnP error {code})" if code else text)
        self.code = code


@dataclass(frozen=True, slots=True)
class WanService:
    """One connection of the router to the internet: `kind` as its description names it, `url` that takes the calls."""

    kind: str
    url: str

    def call(self, action: str, **arguments: object) -> dict[str, str]:
        """The values that the router returns, by name. Raises: IgdError, OSError."""
        inner = "".join(f"<{name}>{escape(str(value))}</{name}>" for name, value in arguments.items())
        body = ENVELOPE.format(action=action, kind=self.kind, arguments=inner).encode()
        headers = {"Content-Type": 'text/xml; charset="utf-8"', "SOAPAction": f'"{self.kind}#{action}"'}
        status, answer = _request("POST", self.url, body, headers)
        found = {_name(element): (element.text or "").strip() for element in _parse(answer).iter()}
        if status != http.client.OK:
            code = found.get("errorCode", "")[:9]  # int() refuses thousands of digits
            raise IgdError(
                int(code) if code.isdecimal() else MALFORMED, found.get("errorDescription") or f"it answers {status}"
            )
        return found

    def is_connected(self) -> bool:
        """Whether it says that it leads to the internet."""
        try:
            return self.call("GetStatusInfo").get("NewConnectionStatus", "").lower() in CONNECTED
        except IgdError:
            return False


def wan_services(url: str) -> list[WanService]:
    """What the description at `url` names; services elsewhere than on the same machine are left out.

    Raises: IgdError, OSError.
    """
    status, answer = _request("GET", url)
    if status != http.client.OK:
        raise IgdError(MALFORMED, f"its description answers {status}")
    description = _parse(answer)
    base = next((element.text.strip() for element in description if _name(element) == "URLBase" and element.text), url)
    return list(_services(description, base, urlsplit(url).hostname))


def connected_service(services: list[WanService]) -> WanService:
    """The first that is connected; a router may describe several, of which one is in use. Raises: IgdError, OSError."""
    if not services:
        raise IgdError(MALFORMED, "it has no service that opens ports")
    if len(services) == 1:
        return services[0]
    return next((service for service in services if service.is_connected()), services[0])


def _services(description: ElementTree.Element, base: str, host: str | None) -> Iterator[WanService]:
    for element in description.iter():
        if _name(element) != "service":
            continue
        fields = {_name(part): (part.text or "").strip() for part in element}
        kind, control = fields.get("serviceType", ""), fields.get("controlURL", "")
        if not kind.startswith(KINDS):
            continue
        try:
            url = urljoin(base, control)
            if urlsplit(url).hostname == host:
                yield WanService(kind, url)
        except ValueError:
            continue


def _request(method: str, url: str, body: bytes = b"", headers: dict[str, str] | None = None) -> tuple[int, bytes]:
    """Status and content. No redirects and no proxies: the router itself answers."""
    try:
        parts = urlsplit(url)
        connection = http.client.HTTPConnection(parts.hostname or "", parts.port or 80, timeout=TIMEOUT_SECONDS)
        try:
            target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
            connection.request(method, target, body or None, headers or {})
            answer = connection.getresponse()
            return answer.status, answer.read(MAX_ANSWER_BYTES)
        finally:
            connection.close()
    except (http.client.HTTPException, ValueError) as error:
        raise IgdError(MALFORMED, f"its answer is none of HTTP: {type(error).__name__}") from error


def _parse(answer: bytes) -> ElementTree.Element:
    try:
        return ElementTree.fromstring(answer.strip(b"\0 \r\n\t"))
    except (ElementTree.ParseError, ValueError, LookupError) as error:
        raise IgdError(MALFORMED, "its answer is no XML") from error


def _name(element: ElementTree.Element) -> str:
    """Without the namespace, which routers get wrong."""
    return str(element.tag).rpartition("}")[2]
