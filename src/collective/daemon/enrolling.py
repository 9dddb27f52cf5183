"""Makes a folder the home of one more machine of a member: a storage node, or a client."""

from __future__ import annotations

from collections.abc import Sequence

from cryptography import x509

from collective.admission.join_by_code import read_reply, request_to_enrol, take_new_key
from collective.core.clock import Clock
from collective.core.errors import Corrupt, Misconfigured
from collective.daemon.config import NodeConfig, NodeSection, save_config
from collective.daemon.home import Home
from collective.daemon.joining import find_offer
from collective.identity import ComponentKind, PeerIdentity, ensure_private_directory, read_identity, save_certificate
from collective.identity.invite_code import InviteKeys
from collective.identity.keys import CURRENT_ROOT, FIRST_ROOT
from collective.net.data.guests import ask_as_guest
from collective.net.endpoints import DEFAULT_PORT, parse_host_port
from collective.wire import admission_pb2

NODE_LANE = f"0.0.0.0:{DEFAULT_PORT + 2}"  # the coordinator and readers are on other machines


async def enrol(home: Home, keys: InviteKeys, places: Sequence[str], clock: Clock) -> PeerIdentity:
    """Ask for this machine's certificate and keep it; interrupted, it may be asked for again with the same code.

    Raises: Misconfigured (a home already), Refused, Unreachable.
    """
    if home.is_made:
        raise Misconfigured(f"{home.path} is the home of a member", "choose another one with --home")
    offer, place = await find_offer(keys, places, clock)
    ensure_private_directory(home.path)
    join = request_to_enrol(home.identity, keys, offer)
    host, port = parse_host_port(place, DEFAULT_PORT + 1)
    answer, _ = await ask_as_guest(host, port, admission_pb2.GuestRequest(join=join).SerializeToString())
    enrolment = read_reply(answer).enrolment
    try:
        certificate = x509.load_der_x509_certificate(enrolment.certificate)
        authority = x509.load_der_x509_certificate(enrolment.member_ca_certificate)
        certificate.verify_directly_issued_by(authority)
        authority.verify_directly_issued_by(offer.root)
    except Exception as error:
        raise Corrupt("the certificate in the answer is not this federation's", "try again") from error
    identity = read_identity(certificate)
    take_new_key(home.identity, identity.address.local_part)
    save_certificate(home.identity / FIRST_ROOT, offer.root)
    save_certificate(home.identity / CURRENT_ROOT, offer.current_root)
    save_certificate(home.identity / "member-ca.crt", authority)
    home.save_peers({identity.member_domain: enrolment.coordinator})
    if identity.kind is ComponentKind.NODE:
        section = NodeSection(
            address=str(identity.address), coordinator=f"coord@{identity.member_domain}", lane=NODE_LANE
        )
        save_config(home.path / "node.json", NodeConfig(node=section))
    else:
        (home.path / "client").write_text(f"{identity.address.local_part}\n")
    save_certificate(home.identity / f"{identity.address.local_part}.crt", certificate)  # last: now it is enrolled
    return identity
