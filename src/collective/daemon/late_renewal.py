"""Renews the certificates of a home's further machine where they do not count: it was off until they had ended, or they
were made while a clock was ahead. With them the machine cannot connect."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Misconfigured
from collective.core.sizes import format_span
from collective.identity import Credentials, save_certificate
from collective.identity.renewal import sign_renewal, take_authorities
from collective.net.data.guests import ask_first_as_guest
from collective.net.endpoints import parse_host_port
from collective.wire import admission_pb2

CLOCK_SECONDS = 300.0


async def renew_if_ended(credentials: Credentials, directory: Path, places: Sequence[str], clock: Clock) -> bool:
    """Get new certificates into the identity `directory` and take them over, when these do not count; whether it did.
    `places`: where the coordinator may be.

    Earlier releases answer at the next port alone. Raises: Unreachable, Refused, Misconfigured (this machine's clock is
    wrong).
    """
    if credentials.count(clock.wall()):
        return False
    from collective.admission.join_by_code import read_reply  # loads the catalogue, which a node does without

    der = credentials.certificate.public_bytes(Encoding.DER)
    renew = admission_pb2.RenewEnded(certificate=der, signature=sign_renewal(der, credentials.key))
    question = admission_pb2.GuestRequest(renew=renew).SerializeToString()
    ports = [(host, port + further) for further in (0, 1) for host, port in map(parse_host_port, places)]
    reply = await ask_first_as_guest(ports, question, read_reply, (CollectiveError,))
    take_authorities(directory, reply.current_root_certificate, reply.enrolment.member_ca_certificate)
    renewed = x509.load_der_x509_certificate(reply.enrolment.certificate)
    credentials.take_over(renewed)
    save_certificate(directory / f"{credentials.identity.address.local_part}.crt", renewed)
    credentials.reload(directory)
    ahead = clock.wall() - reply.wall_milliseconds / 1000
    if not credentials.count(clock.wall()) and abs(ahead) > CLOCK_SECONDS:
        how = "ahead of" if ahead > 0 else "behind"
        raise Misconfigured(
            f"this machine's clock is {format_span(abs(ahead))} {how} its coordinator's",
            "set the wrong one: sudo timedatectl set-ntp true",
        )
    return True
