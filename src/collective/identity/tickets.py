"""Tickets: what a coordinator lets a member do at its own nodes, signed with its feed key.

A node needs no policy: it checks the signature, who bears it (by TLS), until when, and under which policy epoch.
"""

import os

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from google.protobuf.message import DecodeError

from collective.core.errors import Refused
from collective.wire import ticket_pb2

_TAG = b"collective ticket 1\0"
FORMAT = 1
NONCE_BYTES = 16
TICKET_SECONDS = 600.0  # long enough for a chunk on a thin line, short enough to forget
ENDED_HINT = "try again; else compare the clocks of that home's machines"


def sign_ticket(signing_key: Ed25519PrivateKey, ticket: ticket_pb2.Ticket) -> bytes:
    """The SignedTicket; `ticket` gets its format and a nonce here."""
    ticket.format, ticket.nonce = FORMAT, os.urandom(NONCE_BYTES)
    raw = ticket.SerializeToString()
    return ticket_pb2.SignedTicket(ticket=raw, signature=signing_key.sign(_TAG + raw)).SerializeToString()


def open_ticket(signed: bytes, signing_public_key: Ed25519PublicKey) -> ticket_pb2.Ticket:
    """The ticket, if it was signed with that key; `check_ticket` tells whether it counts. Raises: Refused."""
    try:
        envelope = ticket_pb2.SignedTicket.FromString(signed)
        signing_public_key.verify(envelope.signature, _TAG + envelope.ticket)
        ticket = ticket_pb2.Ticket.FromString(envelope.ticket)
    except (DecodeError, InvalidSignature) as error:
        raise Refused("the ticket was not signed by this node's coordinator") from error
    if ticket.format != FORMAT:
        raise Refused(f"the ticket has form {ticket.format}, this version reads form {FORMAT}")
    if ticket.WhichOneof("scope") is None:
        raise Refused("the ticket opens nothing")
    return ticket


def check_ticket(ticket: ticket_pb2.Ticket, *, issuer: str, bearer: str, policy_epoch: int, now: float) -> None:
    """Whether it is from `issuer`, for `bearer`, and counts at `now` (seconds). Raises: Refused."""
    if ticket.issuer != issuer:
        raise Refused(f"the ticket is for nodes of {ticket.issuer}, not of {issuer}")
    if ticket.bearer != bearer:
        raise Refused(f"the ticket is for {ticket.bearer}, not for {bearer}")
    if ticket.expires_milliseconds <= now * 1000:
        raise Refused("the ticket has ended", ENDED_HINT)
    if ticket.policy_epoch < policy_epoch:
        raise Refused("the ticket is older than the coordinator's policy", "ask the coordinator for a new one")
