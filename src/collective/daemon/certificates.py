"""How nodes, mounts and clients get the certificates that their coordinator renews.

In the coordinator's home they reload the files. A node on another machine gets its certificate when it registers. A
machine whose certificates are not valid cannot connect, and asks without one: it was off until they had expired, or
they were made while a clock was ahead.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding

from collective.core.clock import CLOCK_STEP_SECONDS, SKEW_HINT, SKEW_SECONDS, Clock
from collective.core.errors import CollectiveError, Misconfigured
from collective.core.full_seconds import sleep_about
from collective.core.observe import Observer
from collective.core.sizes import format_skew
from collective.identity import Credentials, TrustStore, save_certificate
from collective.identity.certificates import parse_certificate
from collective.identity.renewal import sign_renewal, take_authorities
from collective.net.data.guests import ask_first_as_guest, read_reply
from collective.net.endpoints import parse_host_port
from collective.wire import admission_pb2

CHECK_SECONDS = 60.0  # a certificate is due 30 days before it expires
CLOCK_SECONDS = 4.0  # check sooner when the clock is stepped, as often after a boot, or a certificate is invalid


async def until_next_check(
    credentials: Credentials, clock: Clock, seconds: float = CHECK_SECONDS, is_due: Callable[[], bool] = lambda: False
) -> None:
    """Sleep until the next check of a home's certificates. Returns early if the clock is stepped, the certificates are
    not valid, or `is_due`."""
    before = clock.wall() - clock.monotonic()
    for _ in range(int(seconds / CLOCK_SECONDS)):
        await sleep_about(CLOCK_SECONDS)
        wall = clock.wall()
        if abs(wall - clock.monotonic() - before) > CLOCK_STEP_SECONDS or not credentials.count(wall) or is_due():
            return


async def stay_renewed(
    credentials: Credentials, trust: TrustStore, directory: Path, clock: Clock, observer: Observer
) -> None:
    """Reload the certificates from the identity folder every minute. Ends by cancellation."""
    while True:
        await until_next_check(credentials, clock)
        try:
            if await asyncio.to_thread(credentials.reload, directory):
                trust.set_root(credentials.root)
        except CollectiveError as error:
            observer.warning("certificate.not_taken_over", reason=error.message)


async def renew_if_ended(credentials: Credentials, directory: Path, places: Sequence[str], clock: Clock) -> bool:
    """If the certificates are not valid now, get new ones into the identity `directory` and load them; returns whether
    it did. `places`: where the coordinator may be.

    Earlier releases answer only at the next port. Raises: Unreachable, Refused, Corrupt, Misconfigured (this machine's
    clock is wrong).
    """
    if credentials.count(clock.wall()):
        return False
    der = credentials.certificate.public_bytes(Encoding.DER)
    renew = admission_pb2.RenewEnded(certificate=der, signature=sign_renewal(der, credentials.key))
    question = admission_pb2.GuestRequest(renew=renew).SerializeToString()
    ports = [(host, port + further) for further in (0, 1) for host, port in map(parse_host_port, places)]
    reply = await ask_first_as_guest(ports, question, read_reply, (CollectiveError,))
    take_authorities(directory, reply.current_root_certificate, reply.enrolment.member_ca_certificate)
    take_renewed(credentials, directory, reply.enrolment.certificate)
    credentials.reload(directory)
    ahead = clock.wall() - reply.wall_milliseconds / 1000
    if not credentials.count(clock.wall()) and abs(ahead) > SKEW_SECONDS:
        raise Misconfigured(
            f"this machine's clock is {format_skew(ahead)} its coordinator's",
            SKEW_HINT,
        )
    return True


def take_renewed(credentials: Credentials, directory: Path, certificate_der: bytes) -> None:
    """Use a renewed certificate from now on, and save it. Raises: Corrupt, Refused (another key or component)."""
    renewed = parse_certificate(certificate_der, "the renewed certificate", credentials.member_ca)
    credentials.take_over(renewed)
    save_certificate(directory / f"{credentials.identity.address.local_part}.crt", renewed)
