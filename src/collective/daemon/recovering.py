"""Makes a folder the home of a member whose home was lost, with a friend's code and the recovery words.

    the code --friend's home: whose keys, and the words' public key--> words checked --> key backup --> identity

Nothing is written before the backup is open. Everything else comes back from the other homes when the coordinator runs,
as after a lost database.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cryptography import x509

from collective.admission.join_by_code import Offer, request_to_recover
from collective.admission.key_backup import furnish_again, open_backup
from collective.core.clock import Clock
from collective.core.errors import Corrupt, Refused
from collective.daemon.config import new_config, save_config
from collective.daemon.home import Home
from collective.daemon.joining import find_offer, place_as_endpoint, send_request
from collective.identity.invite_code import InviteKeys
from collective.identity.recovery_words import recovery_key
from collective.wire import admission_pb2, feed_pb2


async def recover_home(
    home: Home,
    keys: InviteKeys,
    places: Sequence[str],
    ask_words: Callable[[Offer], tuple[str, ...]],
    endpoints: Sequence[feed_pb2.Endpoint] | None,
    clock: Clock,
    *,
    open_ports: bool,
) -> str:
    """Make the home, and return its member's domain. `ask_words` gives the recovery words. What the folder still has of
    that member stays: database, storage, configuration.

    Raises: Misconfigured (a home already), Refused, Unreachable, Corrupt.
    """
    home.check_unused(recovering=True)
    offer, place = await find_offer(keys, places, clock)
    terms = offer.terms.recovery
    if not offer.terms.HasField("recovery"):
        raise Refused("this code brings no lost home back", "a friend makes one: collective recovery allow NAME")
    keeps_config = home.config_path.exists() and home.config().federation.member_domain == terms.member_domain
    if home.config_path.exists() and not keeps_config:
        home.check_keys_not_lost()  # another member's
    words_key = recovery_key(ask_words(offer))
    if words_key.public_key().public_bytes_raw() != terms.words_key:
        raise Refused(
            "these are not the recovery words of this home", "look for a newer list: only the last one counts"
        )
    recovery = (await send_request(place, admission_pb2.GuestRequest(join=request_to_recover(keys, offer)))).recovery
    backup = open_backup(words_key, recovery.encrypted, terms.member_domain)
    try:
        member_ca = x509.load_der_x509_certificate(recovery.member_ca_certificate)
    except ValueError as error:
        raise Corrupt("the certificate in the answer is broken", "ask for a new code, and try again") from error
    with home.being_made(recovering=True) as made_home:
        furnish_again(made_home.identity, backup, (offer.root, offer.current_root), member_ca, clock.wall())
        if not keeps_config:
            config = new_config(
                offer.terms.federation_domain, terms.member_domain, endpoints, [offer.server], open_ports
            )
            save_config(made_home.config_path, config, over=home.path / "config.json")
        made_home.save_peers({offer.server: [*recovery.endpoints, place_as_endpoint(place)]})
        made_home.note_lost_machine(backup.machine_keys)
        made_home.note_words_checked(clock.wall())
    return terms.member_domain
