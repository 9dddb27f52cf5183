"""Makes a folder the home of a member whose home was lost, with a friend's code and the recovery words.

    the code --friend's home: whose keys, and the words' public key--> words checked --> key backup --> identity

Nothing is written before the backup is open. Everything else comes back from the other homes when the coordinator runs,
as after a lost database.
"""

from collective.admission.join_by_code import request_to_recover
from collective.admission.key_backup import furnish_again, open_backup
from collective.core.clock import Clock
from collective.core.errors import Corrupt, Refused
from collective.core.file_lookup import exists
from collective.daemon.founding import Reachability, configure
from collective.daemon.home import Home
from collective.daemon.joining import KnownCode, place_as_endpoint
from collective.identity.certificates import parse_certificate
from collective.identity.recovery_words import recovery_key

OTHER_LIST_HINT = "only the last list counts, or an earlier one at a home that has not heard of the last"


async def recover_home(home: Home, code: KnownCode, words: tuple[str, ...], reach: Reachability, clock: Clock) -> str:
    """Make the home with a recovery code, and return its member's domain. What the folder still has of that member
    stays: database, storage, configuration.

    Raises: Misconfigured (a home already), Refused, Unreachable, Corrupt.
    """
    offer, terms = code.offer, code.offer.terms.recovery
    keeps_config = exists(home.config_path) and home.config().federation.member_domain == terms.member_domain
    if exists(home.config_path) and not keeps_config:
        home.check_keys_not_lost()  # another member's
    words_key = recovery_key(words)
    if words_key.public_key().public_bytes_raw() != terms.words_key:
        raise Refused("these are not the recovery words of this home", OTHER_LIST_HINT)
    recovery = (await code.redeem(request_to_recover(code.keys, offer))).recovery
    backup = open_backup(words_key, recovery.encrypted, terms.member_domain)
    try:
        member_ca = parse_certificate(recovery.member_ca_certificate, "the certificate in the answer")
    except Corrupt as error:
        raise Corrupt(error.message, "ask for a new code, and try again") from error
    with home.being_made(recovering=True) as made_home:
        furnish_again(made_home.identity, backup, (offer.root, offer.current_root), member_ca, clock.wall())
        if not keeps_config:
            configure(made_home, offer.terms.federation_domain, terms.member_domain, reach, [offer.server])
        made_home.save_peers({offer.server: [*recovery.endpoints, place_as_endpoint(code.place, recovery.endpoints)]})
        made_home.note_lost_machine(backup.machine_keys)
        made_home.note_words_checked(clock.wall())
    return terms.member_domain
