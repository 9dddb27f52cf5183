"""The further machines of this home and their keys: what `enroll revoke` needs to know, also after a lost database."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from collective.admission.member_keys import COMPONENTS
from collective.catalog import Reader
from collective.catalog.enrolments import enrolled_keys
from collective.core.errors import CollectiveError
from collective.core.file_lookup import glob
from collective.identity import load_certificate, read_identity
from collective.identity.renewal import AUTHORITIES
from collective.identity.trust import certified_key_hash, key_hash
from collective.wire import feed_pb2

OWN_NAMES = frozenset({*AUTHORITIES, "card", *(name for name, _, _ in COMPONENTS)})  # of the coordinator's key files


def machine_keys(reader: Reader, identity_directory: Path) -> list[feed_pb2.MachineKey]:
    """The keys that are not revoked, sorted by name: of machines that the member record lists, that were enrolled here,
    or whose certificates lie in the identity folder. One name can have several."""
    known = {(machine.name, machine.public_key_hash) for machine in reader.own_member_record().machines}
    known.update((name, key_hash(key)) for name, key in enrolled_keys(reader))
    known.update(certified_by_hand(identity_directory, reader.own_domain))
    revoked = {key for domain, key in reader.revoked_keys() if domain == reader.own_domain}
    return [feed_pb2.MachineKey(name=name, public_key_hash=key) for name, key in sorted(known) if key not in revoked]


def certified_by_hand(identity_directory: Path, own_domain: str) -> Iterator[tuple[str, bytes]]:
    """Name and key hash of each machine whose certificate lies in the identity folder, revoked or not."""
    for path in glob(identity_directory, "[!.]*.crt"):
        if path.stem in OWN_NAMES:
            continue
        with suppress(CollectiveError):  # not a machine's certificate
            certificate = load_certificate(path)
            if read_identity(certificate).member_domain == own_domain:
                yield path.stem, certified_key_hash(certificate)
