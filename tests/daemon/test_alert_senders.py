"""Alerts that really leave: to a mail server with TLS and to a webhook, both of this test."""

import asyncio
import base64
import datetime
import http.server
import ipaddress
import json
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from email import message_from_bytes, policy
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from collective.core.errors import CollectiveError, Misconfigured, Refused, Unreachable
from collective.core.observe import SILENT
from collective.daemon import web_requests
from collective.daemon.alert_senders import AlertSender, alert_senders
from collective.daemon.config import load_coordinator_config
from collective.daemon.config_notify import AlertsSection
from collective.daemon.coordinator.health_watch import AlertService
from collective.daemon.web_requests import read_secret
from collective.health import Finding
from collective.health.alert_messages import write_alert
from collective.health.alerts import DueAlerts

HOSTILE = Finding("error", "x\r\nBcc: eve@example.org\r\n\r\n.\r\nQUIT cannot be read", "", "unreadable", "x")
ALERT = write_alert("alice.media.collective", DueAlerts((HOSTILE,), ()))


class Receiver(socketserver.ThreadingTCPServer):
    """`got` what arrived; `answer` with which status."""

    daemon_threads = True
    allow_reuse_address = True
    got: list[Any]
    answer = 200
    mechanism = "PLAIN"
    farewell = "221 bye"
    tls: ssl.SSLContext


@pytest.fixture
def receiver(request: pytest.FixtureRequest) -> Iterator[Receiver]:
    with Receiver(("127.0.0.1", 0), request.param) as server:
        server.got = []
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server
        server.shutdown()
        thread.join()


class Hook(http.server.BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.got.append((self.path, dict(self.headers), json.loads(body)))
        self.send_response(self.server.answer)
        self.send_header("Location", "/elsewhere")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *arguments: object) -> None:
        return None


class EndlessHook(Hook):
    """Accepts, and does not end its answer."""

    def do_POST(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
        self.rfile.read()


class Mailbox(socketserver.StreamRequestHandler):
    """As much of RFC 5321 as a client needs; the connection is encrypted by STARTTLS."""

    server: Receiver

    def say(self, text: str) -> None:
        self.wfile.write(text.encode() + b"\r\n")

    def finish(self) -> None:
        super().finish()
        self.request.close()

    def handle(self) -> None:
        self.say("220 here")
        said = []
        while line := self.rfile.readline():
            word = line.split()[0].upper() if line.split() else b""
            said.append(line.strip().decode())
            if word == b"EHLO":
                offer = f"AUTH {self.server.mechanism}" if isinstance(self.request, ssl.SSLSocket) else "STARTTLS"
                self.say(f"250-here\r\n250 {offer}")
            elif word == b"AUTH":
                for _ in range(2 if b"LOGIN" in line else 1):
                    self.say("334 ")
                    said += base64.b64decode(self.rfile.readline()).decode().split("\0")
                self.say("235 welcome")
            elif word == b"STARTTLS":
                self.say("220 go on")
                try:
                    self.request = self.server.tls.wrap_socket(self.request, server_side=True)
                except OSError:  # the client does not trust the certificate
                    return
                self.rfile, self.wfile = self.request.makefile("rb"), self.request.makefile("wb", 0)  # type: ignore[assignment]
            elif word == b"DATA":
                self.say("354 go on")
                lines = iter(self.rfile.readline, b".\r\n")
                self.server.got.append((said, message_from_bytes(b"".join(lines), policy=policy.default)))
                self.say("250 taken")
            elif word == b"RCPT" and b"<gone@" in line:
                self.say("550 no such mailbox")
            elif word == b"QUIT":
                self.say(self.server.farewell)
                return
            else:
                self.say("250 fine")


@pytest.fixture
def trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    """A certificate of 127.0.0.1 that this test's process trusts."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "mail")])
    now = datetime.datetime.now(datetime.UTC)
    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(address, critical=False)
        .sign(key, hashes.SHA256())
    )
    file = tmp_path / "mail.pem"
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    file.write_bytes(certificate.public_bytes(serialization.Encoding.PEM) + private)
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    return context


def email_to(server: Receiver, *to: str, **more: str) -> AlertsSection:
    place = f"127.0.0.1:{server.server_address[1]}"
    return AlertsSection.model_validate({"email": {"to": to or ["alice@example.org"], "server": place, **more}})


@pytest.mark.parametrize("receiver", [Mailbox], indirect=True)
def test_a_mail_arrives_encrypted_and_whole(receiver: Receiver, trusted: ssl.SSLContext) -> None:
    """Whatever a name holds: one receiver, one message, no header of its own."""
    receiver.tls = trusted
    (sender,) = alert_senders(email_to(receiver))
    sender.send(ALERT)
    ((said, mail),) = receiver.got
    assert [line.lower() for line in said if line.lower().startswith("rcpt")] == ["rcpt to:<alice@example.org>"]
    assert mail["Bcc"] is None
    assert "[collective] x\\r\\nBcc:" in mail["Subject"]
    assert "QUIT cannot be read" in mail.get_content()


class GreetsAndHangsUp(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(b"220 ready\r\n")
        self.rfile.readline()


@pytest.mark.parametrize(
    ("receiver", "may_be_tls"),
    [(socketserver.BaseRequestHandler, True), (GreetsAndHangsUp, False)],
    indirect=["receiver"],
)
def test_implicit_tls_is_suggested_only_without_a_greeting(receiver: Receiver, may_be_tls: bool) -> None:
    (sender,) = alert_senders(email_to(receiver))
    with pytest.raises(Refused) as raised:
        sender.send(ALERT)
    assert ('"security": "tls"' in raised.value.hint) == may_be_tls


@pytest.mark.parametrize("receiver", [GreetsAndHangsUp], indirect=True)
def test_starttls_is_suggested_after_a_plain_greeting(receiver: Receiver) -> None:
    (sender,) = alert_senders(email_to(receiver, security="tls"))
    with pytest.raises(Unreachable, match="does not begin with TLS") as raised:
        sender.send(ALERT)
    assert 'remove "security" for STARTTLS' in raised.value.hint


@pytest.mark.parametrize("receiver", [Mailbox], indirect=True)
def test_a_user_without_a_password_file_is_told_so(receiver: Receiver) -> None:
    (sender,) = alert_senders(email_to(receiver, user="alice"))
    with pytest.raises(Misconfigured, match="no password_file"):
        sender.check()


@pytest.mark.parametrize("mechanism", ["PLAIN", "LOGIN"])
@pytest.mark.parametrize("receiver", [Mailbox], indirect=True)
def test_a_password_may_have_any_letters(
    receiver: Receiver, trusted: ssl.SSLContext, tmp_path: Path, mechanism: str
) -> None:
    receiver.tls, receiver.mechanism = trusted, mechanism
    (tmp_path / "password").write_bytes("Grüße€".encode())
    (sender,) = alert_senders(email_to(receiver, user="alice", password_file=str(tmp_path / "password")))
    sender.send(ALERT)
    ((said, _),) = receiver.got
    assert {f"AUTH {mechanism}", "alice", "Grüße€"} <= set(said)


@pytest.mark.parametrize("receiver", [Mailbox], indirect=True)
def test_a_mail_is_sent_however_the_server_ends_the_session(receiver: Receiver, trusted: ssl.SSLContext) -> None:
    """Else its reader would get it again every hour."""
    receiver.tls, receiver.farewell = trusted, "421 closing"
    (sender,) = alert_senders(email_to(receiver))
    assert sender.send(ALERT) == ""


@pytest.mark.parametrize("receiver", [Hook], indirect=True)
@pytest.mark.parametrize(
    ("kind", "written", "asked"),
    [
        ("gotify", "/message?token=A1", "/message?token=A1"),
        ("gotify", "/push/?token=A1", "/push/message?token=A1"),
        ("ntfy", "/alarms?auth=A1", "/?auth=A1"),
        ("json", "/küche/a%20b?x=ü", "/k%C3%BCche/a%20b?x=%C3%BC"),
    ],
)
def test_every_part_of_a_url_arrives(receiver: Receiver, kind: str, written: str, asked: str) -> None:
    """Password, path and query stay out of the name, which stands in logs and in other alerts."""
    hook = {"type": kind, "url": f"http://alice:se%40cret@127.0.0.1:{receiver.server_address[1]}{written}"}
    (sender,) = alert_senders(AlertsSection.model_validate({"webhooks": [hook]}))
    assert sender.name == f"{kind} at http://127.0.0.1:{receiver.server_address[1]}"
    sender.send(ALERT)
    ((path, headers, _),) = receiver.got
    assert (path, base64.b64decode(headers["Authorization"].removeprefix("Basic "))) == (asked, b"alice:se@cret")


@pytest.mark.parametrize("receiver", [Hook], indirect=True)
async def test_two_receivers_at_one_server_get_every_alert(receiver: Receiver) -> None:
    url = f"http://127.0.0.1:{receiver.server_address[1]}/message?token="
    config = AlertsSection.model_validate({"webhooks": [{"type": "gotify", "url": url + token} for token in "AB"]})
    service = AlertService("alice.media.collective", list(alert_senders(config)), {}, 600, SILENT)
    await service.look([HOSTILE], 0)
    await service.look([HOSTILE], 600)
    assert sorted(path[-1] for path, _, _ in receiver.got) == ["A", "B"]


@pytest.mark.parametrize("receiver", [Mailbox], indirect=True)
def test_who_does_not_get_a_mail_is_said(receiver: Receiver, trusted: ssl.SSLContext) -> None:
    """The others have it. When the server refuses all, it was not sent."""
    receiver.tls = trusted
    (sender,) = alert_senders(email_to(receiver, "alice@example.org", "gone@example.org"))
    assert "gone@example.org: 550 no such mailbox" in sender.send(ALERT)
    assert len(receiver.got) == 1
    (sender,) = alert_senders(email_to(receiver, "gone@example.org"))
    with pytest.raises(Refused, match="550 no such mailbox"):
        sender.send(ALERT)


@pytest.mark.parametrize("receiver", [Mailbox], indirect=True)
def test_a_mail_server_that_nobody_vouches_for_gets_nothing(
    receiver: Receiver, trusted: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver.tls = trusted
    monkeypatch.delenv("SSL_CERT_FILE")
    (sender,) = alert_senders(email_to(receiver))
    with pytest.raises(Unreachable, match="certificate"):
        sender.send(ALERT)
    assert receiver.got == []


def test_a_web_server_that_nobody_vouches_for_is_named_as_such(
    trusted: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not in OpenSSL's words: a server at home often has a certificate of its own making."""
    monkeypatch.delenv("SSL_CERT_FILE")
    with Receiver(("127.0.0.1", 0), Hook) as server:
        server.socket = trusted.wrap_socket(server.socket, server_side=True)
        answering = threading.Thread(target=server.handle_request)
        answering.start()
        hook = {"type": "json", "url": f"https://127.0.0.1:{server.server_address[1]}/"}
        (sender,) = alert_senders(AlertsSection.model_validate({"webhooks": [hook]}))
        with pytest.raises(Unreachable, match="its certificate is not trusted"):
            sender.send(ALERT)
        answering.join()


@pytest.mark.parametrize("receiver", [Mailbox], indirect=True)
def test_a_ca_of_ones_own_counts_once_the_system_has_it(
    receiver: Receiver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a restart, wherever this Python keeps its own CAs, and although it names no key usage."""
    (system := tmp_path / "certs").mkdir()
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    monkeypatch.setattr(web_requests, "SYSTEM_AUTHORITIES", str(system))
    make = "req -x509 -newkey ed25519 -nodes"
    for words in (
        f"{make} -subj /CN=ca -keyout ca.key -out certs/ca.pem",
        f"{make} -subj /CN=nas -addext subjectAltName=IP:127.0.0.1 -CA certs/ca.pem -CAkey ca.key -keyout key -out crt",
        "rehash certs",
    ):
        subprocess.run(["openssl", *words.split()], cwd=tmp_path, check=True, capture_output=True)
    receiver.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    receiver.tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    (mail,) = alert_senders(email_to(receiver))
    assert mail.send(ALERT) == ""
    with Receiver(("127.0.0.1", 0), Hook) as server:
        server.got, server.socket = [], receiver.tls.wrap_socket(server.socket, server_side=True)
        answering = threading.Thread(target=server.handle_request)
        answering.start()
        assert web_requests.call_web(f"https://127.0.0.1:{server.server_address[1]}/", {}, {}).status == 200
        answering.join()


@pytest.mark.parametrize("receiver", [Hook], indirect=True)
async def test_a_webhook_is_asked_until_it_accepts(receiver: Receiver, tmp_path: Path) -> None:
    """A redirect is no acceptance, and does not carry the token elsewhere; status names the way that is closed."""
    (tmp_path / "token").write_bytes("\ufefftk_secret\r\n".encode())  # as Windows' editors save it
    hook = {"type": "ntfy", "url": f"http://127.0.0.1:{receiver.server_address[1]}/alarms"}
    config = AlertsSection.model_validate({"webhooks": [{**hook, "token_file": str(tmp_path / "token")}]})
    service = AlertService("alice.media.collective", list(alert_senders(config)), {}, 600, SILENT)
    receiver.answer = 302
    assert not await service.look([HOSTILE], 30)
    assert receiver.got == []
    assert not await service.look([HOSTILE], 600)
    (closed,) = service.findings()
    assert "302" in closed.message
    receiver.answer = 200
    assert await service.look([HOSTILE], 60)
    assert not list(service.findings())
    assert [path for path, _, _ in receiver.got] == ["/", "/"]
    assert receiver.got[1][1]["Authorization"] == "Bearer tk_secret"
    assert receiver.got[1][2]["topic"] == "alarms"


@pytest.mark.parametrize("receiver", [Hook], indirect=True)
def test_apprise_without_anybody_to_tell_is_no_success(receiver: Receiver) -> None:
    url = f"http://127.0.0.1:{receiver.server_address[1]}/notify/home"
    (sender,) = alert_senders(AlertsSection.model_validate({"webhooks": [{"type": "apprise", "url": url}]}))
    receiver.answer = 204
    with pytest.raises(Refused):
        sender.send(ALERT)


@pytest.mark.parametrize("receiver", [Hook], indirect=True)
async def test_apprise_is_asked_again_when_an_address_failed(receiver: Receiver) -> None:
    """It may have been the only one."""
    hook = {"type": "apprise", "url": f"http://127.0.0.1:{receiver.server_address[1]}/notify/home"}
    config = AlertsSection.model_validate({"webhooks": [hook]})
    service = AlertService("alice.media.collective", list(alert_senders(config)), {}, 600, SILENT)
    receiver.answer = 424
    assert not await service.look([HOSTILE], 0)
    assert not await service.look([HOSTILE], 600)
    assert [finding.kind for finding in service.findings()] == ["alerts-failed"]
    receiver.answer = 200
    assert await service.look([HOSTILE], 60)
    assert (len(receiver.got), service.findings()) == (2, [])


@pytest.mark.parametrize("url", ["https://alice:Pa#SECRET@ntfy.example.org/topic", "ntfy://ntfy.sh/SECRET"])
def test_a_wrong_url_is_not_repeated_in_the_error(tmp_path: Path, url: str) -> None:
    """The error goes to the log, and to `status`."""
    config = tmp_path / "config.json"
    config.write_text(json.dumps({"alerts": {"webhooks": [{"type": "ntfy", "url": url}]}}))
    with pytest.raises(CollectiveError, match=r"line 1: alerts\.webhooks\.0\.url") as caught:
        load_coordinator_config(config, {})
    assert "SECRET" not in str(caught.value)
    assert ("percent-encode" in caught.value.hint) == ("@" in url)


@pytest.mark.parametrize(
    "wrong",
    [
        {"webhooks": [{"type": "ntfy", "url": "file:///etc/passwd"}]},
        {"webhooks": [{"type": "ntfy", "url": "http://[::1"}]},
        {"email": {"to": [], "server": "mail.example.org:587"}},
        {"email": {"to": ["a@b\nBcc: c@d"], "server": "mail.example.org:587"}},
    ],
)
def test_wrong_addresses_are_refused_when_the_file_is_read(wrong: dict[str, Any]) -> None:
    with pytest.raises((ValueError, CollectiveError)):
        AlertsSection.model_validate(wrong)


@pytest.mark.parametrize("receiver", [EndlessHook], indirect=True)
def test_the_status_of_an_answer_is_enough(receiver: Receiver) -> None:
    hook = {"type": "json", "url": f"http://127.0.0.1:{receiver.server_address[1]}/"}
    (sender,) = alert_senders(AlertsSection.model_validate({"webhooks": [hook]}))
    assert sender.send(ALERT) == ""


@pytest.mark.parametrize("is_accepted", [True, False])
async def test_an_overdue_message_is_repeated_only_if_it_fails(
    monkeypatch: pytest.MonkeyPatch, is_accepted: bool
) -> None:
    """Three IPv6 addresses without a route take a minute, each time, before the IPv4 address accepts."""
    monkeypatch.setattr("collective.daemon.coordinator.health_watch.DEADLINE_SECONDS", 0.1)
    answers, sent = threading.Event(), []

    def send(alert: object) -> str:
        sent.append(alert)
        assert answers.wait(5)
        if not is_accepted and len(sent) == 1:
            raise Refused("later")
        return ""

    service = AlertService("alice.media.collective", [AlertSender("slow", send)], {}, 600, SILENT)
    for _ in range(4):
        assert not await service.look([HOSTILE], 3600)
    assert "did not accept" in service.findings()[0].message
    answers.set()
    async with asyncio.timeout(5):
        while service.findings():
            await service.look([HOSTILE], 3600)
    assert not await service.look([HOSTILE], 3600)
    assert len(sent) == (1 if is_accepted else 2)


async def test_a_slow_receiver_delays_no_other() -> None:
    both = threading.Barrier(2, timeout=2)

    def send(alert: object) -> str:
        both.wait()
        return ""

    service = AlertService("alice.media.collective", [AlertSender(name, send) for name in "AB"], {}, 600, SILENT)
    await service.look([HOSTILE], 0)
    assert await service.look([HOSTILE], 600)


@pytest.mark.parametrize("secret", ["$hunter2", "~hunter2", "'hunter2"])
def test_a_secret_that_is_no_path_is_not_repeated(tmp_path: Path, secret: str) -> None:
    hook = {"type": "ntfy", "url": "https://ntfy.example.org/topic", "token_file": secret}
    (tmp_path / "config.json").write_text(json.dumps({"alerts": {"webhooks": [hook]}}))
    with pytest.raises(CollectiveError, match="token_file") as raised:
        load_coordinator_config(tmp_path / "config.json", {})
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("secret", ["hunter2", "/hunter2", "/hunter2/Zm9v", "tk/hunter2"])
def test_a_secret_in_place_of_its_file_is_not_repeated(secret: str) -> None:
    with pytest.raises(CollectiveError, match="No such file") as raised:
        read_secret(secret)
    assert "hunter2" not in str(raised.value)
