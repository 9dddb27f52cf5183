"""Sends alerts as e-mail and to webhooks. Blocking: called on a thread.

Servers must have a certificate that the system trusts. Passwords and tokens are read from their files each time.
"""

import smtplib
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from collective.core.disk_errors import HUNG_HINT
from collective.core.disk_threads import unless_hung
from collective.core.errors import Misconfigured, Refused
from collective.daemon.config_notify import TLS_PORT, AlertsSection, EmailConfig, WebhookConfig
from collective.daemon.web_requests import TIMEOUT_SECONDS, call_web, read_secret, system_trust, unreachable
from collective.health.alert_messages import Alert, write_webhook
from collective.net.endpoints import parse_host_port

SMTP_HINTS: dict[type[Exception], str] = {
    smtplib.SMTPAuthenticationError: "check user and password_file; many providers want a password made for one app",
    smtplib.SMTPNotSupportedError: "name a port with TLS and a login, usually 587 or 465; write addresses in ASCII",
}
SMTP_AUTHENTICATED, SMTP_CONTINUE, SMTP_LOGIN_REQUIRED = 235, 334, 530


class AlertSender(NamedTuple):
    """One way out. `name` is unique, stays the same over restarts, and holds no secret.

    `send` returns when the other side accepted the alert: whom it did not reach, "" when all have it. It raises a
    CollectiveError when no recipient has it. `secret_file`: that of its token or password, None if it needs none.
    """

    name: str
    send: Callable[[Alert], str]
    secret_file: str | None = None

    def check(self) -> None:
        """Raises: Misconfigured if the secret cannot be read, so that no message could be sent."""
        if (path := self.secret_file) is not None:
            try:
                unless_hung(Path(path), partial(read_secret, path))
            except TimeoutError as error:
                raise Misconfigured(f"{path} cannot be read: {error.strerror}", HUNG_HINT) from error


def alert_senders(config: AlertsSection) -> Iterator[AlertSender]:
    """All that are configured."""
    if (email := config.email) is not None:
        password_file = email.password_file if email.user else None
        yield AlertSender(f"e-mail to {', '.join(email.to)}", partial(_send_email, email), password_file)
    taken: Counter[str] = Counter()  # receivers may differ in their secrets alone
    for webhook in config.webhooks:
        url = urlsplit(webhook.url)  # its path may be all that a stranger needs: ntfy's topic, apprise's key
        name = f"{webhook.type} at {url.scheme}://{url.netloc.rpartition('@')[2]}"
        taken[name] += 1
        name = name if taken[name] == 1 else f"{name} ({taken[name]})"
        yield AlertSender(name, partial(_send_webhook, webhook), webhook.token_file or None)


def _send_email(config: EmailConfig, alert: Alert) -> str:
    message = EmailMessage()
    message["From"] = sender = config.sender or config.to[0]
    message["To"] = ", ".join(config.to)
    message["Subject"] = f"[collective] {alert.title}"
    message["Date"] = formatdate(localtime=True)
    message["Message-ID"] = make_msgid(domain=alert.home.rpartition("@")[2])
    message["Auto-Submitted"] = "auto-generated"  # RFC 3834: no holiday program answers
    message.set_content(alert.text)
    host, port = parse_host_port(config.server)
    host = host.removesuffix(".")  # no certificate names it with the dot
    trusted, begins_with_tls = system_trust(), port == TLS_PORT or config.security == "tls"
    server: smtplib.SMTP | None = None  # until its greeting
    try:
        if begins_with_tls:
            server = smtplib.SMTP_SSL(host, port, timeout=TIMEOUT_SECONDS, context=trusted)
        else:
            server = smtplib.SMTP(host, port, timeout=TIMEOUT_SECONDS)
        with closing(server):
            if not begins_with_tls:
                server.starttls(context=trusted)
            if config.user:
                _log_in(server, config.user, read_secret(config.password_file))
            refused = server.send_message(message, from_addr=sender, to_addrs=list(config.to))
            with suppress(OSError):  # the server has accepted the mail, however it ends the session
                server.quit()
    except smtplib.SMTPException as error:
        hint = SMTP_HINTS.get(type(error), "")
        if getattr(error, "smtp_code", 0) == SMTP_LOGIN_REQUIRED and not config.user:
            hint = "set user and password_file"
        elif isinstance(error, smtplib.SMTPServerDisconnected) and server is None and not begins_with_tls:
            hint = 'if that port has TLS from the first byte, set "security": "tls"'
        raise Refused(f"{config.server} did not take the mail: {_words(error)}", hint) from error
    except OSError as error:
        failure = unreachable(config.server, error)
        if begins_with_tls and port != TLS_PORT and getattr(error, "reason", "") == "WRONG_VERSION_NUMBER":
            failure.hint += ', or remove "security" for STARTTLS'
        raise failure from error
    return f"{config.server} refused {_reasons(refused)}" if refused else ""


def _send_webhook(config: WebhookConfig, alert: Alert) -> str:
    token = read_secret(config.token_file) if config.token_file else ""
    wanted = write_webhook(config.type, config.url, token, alert)
    answer = call_web(wanted.url, wanted.headers, wanted.document)
    if refusal := wanted.refusals.get(answer.status):
        raise Refused(*refusal)
    answer.check()
    return ""


def _log_in(server: smtplib.SMTP, user: str, password: str) -> None:
    """smtplib encodes credentials as ASCII only; others are sent as UTF-8. Source: RFC 4616, RFC 4954."""
    if (user + password).isascii():
        server.login(user, password)
        return
    server.ehlo()
    offers_plain = "PLAIN" in server.esmtp_features.get("auth", "").upper().split()
    code, words = server.docmd("AUTH", "PLAIN" if offers_plain else "LOGIN")
    for response in [f"\0{user}\0{password}"] if offers_plain else [user, password]:
        if code == SMTP_CONTINUE:
            code, words = server.docmd(b64encode(response.encode()).decode())
    if code != SMTP_AUTHENTICATED:
        raise smtplib.SMTPAuthenticationError(code, words)


def _words(error: smtplib.SMTPException) -> str:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return _reasons(error.recipients)
    return _decoded(getattr(error, "smtp_error", None) or str(error))


def _reasons(refused: Mapping[str, tuple[int, bytes]]) -> str:
    """Why a server refused some of the recipients."""
    return "; ".join(f"{to}: {code} {_decoded(reason)}" for to, (code, reason) in refused.items())


def _decoded(text: bytes | str) -> str:
    return text.decode(errors="replace") if isinstance(text, bytes) else text
