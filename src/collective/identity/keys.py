"""Private keys and other secrets on disk: created with mode 0600, written whole, refused when others can read them."""

import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from collective.core.disk_errors import disk_error
from collective.core.errors import Misconfigured
from collective.core.file_lookup import exists
from collective.core.printable import quote
from collective.core.whole_files import replacing_file
from collective.identity.certificates import X509_ERRORS

SECRETS = ("*.key", "*.secret")  # in a folder of keys
FIRST_ROOT = "root-ca.crt"  # names the federation and its feeds, and stays
CURRENT_ROOT = "root-ca-current.crt"  # the same root, signed again; absent before that

PrivateKey = Ed25519PrivateKey | EllipticCurvePrivateKey | X25519PrivateKey


class DamagedKey(Misconfigured):
    """A key file was read, and does not hold the key that belongs there."""

    def __init__(self, message: str, hint: str = "restore it from a backup (the manual: A damaged key)") -> None:
        super().__init__(message, hint)


def generate_signing_key() -> Ed25519PrivateKey:
    """For CAs and feeds."""
    return Ed25519PrivateKey.generate()


def generate_leaf_key() -> EllipticCurvePrivateKey:
    """For TLS leaves: P-256, since the gRPC library's TLS refuses Ed25519 leaves."""
    return ec.generate_private_key(ec.SECP256R1())


def generate_wrapping_key() -> X25519PrivateKey:
    """For the member record: DataStore keys are wrapped to its public half."""
    return X25519PrivateKey.generate()


def ensure_private_directory(path: Path) -> None:
    """Make it 0700, or check that it is. Raises: Misconfigured when others may look in."""
    try:
        path.mkdir(parents=True, mode=0o700, exist_ok=True)
        status = path.stat()
    except OSError as error:
        raise Misconfigured(
            f"cannot make the folder {path}: {error.strerror}", "name another (a home: --home DIR)"
        ) from error
    if stat.S_IMODE(status.st_mode) & 0o077:
        _check_keeps_permissions(path)
    if status.st_uid != os.geteuid():
        raise Misconfigured(f"{path} belongs to another user", f"chown it, or choose another home (uid {os.geteuid()})")
    if stat.S_IMODE(status.st_mode) & 0o077:
        if any(path.iterdir()):
            raise Misconfigured(f"{path} can be read by others", f"chmod 700 {quote(str(path))}")
        path.chmod(0o700)


def check_private_directory(path: Path) -> None:
    """Refuse a folder of keys that others may look into; a missing folder is left to the caller.

    Raises: Misconfigured.
    """
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
    except FileNotFoundError:
        return
    except OSError as error:
        raise Misconfigured(f"cannot look into {path}: {error.strerror}") from error
    if mode & 0o077:
        _check_keeps_permissions(path)
        raise Misconfigured(
            f"the folder of keys {path} has mode {mode:04o}, open to others", f"chmod 700 {quote(str(path))}"
        )


def _check_keeps_permissions(folder: Path) -> None:
    """Raises: Misconfigured where a file that is made 0600 shows as open to others, so that chmod would not help."""
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=folder) as probe:
        if os.fstat(probe.fileno()).st_mode & 0o077:
            raise Misconfigured(
                f"{folder} is on a file system that keeps no permissions, as exFAT and FAT: others could read the keys",
                "keep the home on a Linux file system such as ext4; the stored data may lie here (--storage-path)",
            )


def write_private(path: Path, content: bytes) -> None:
    """Write a secret 0600: a temporary file, synced, then renamed; the folder synced too."""
    _replace(path, content, 0o600)


def write_public(path: Path, content: bytes) -> None:
    """As `write_private`, and readable by all users."""
    _replace(path, content, 0o644)


def _chmod_command(path: Path) -> str:
    """A chmod command for this secret and the open ones beside it: a copy from a USB stick leaves all of them open."""
    beside = [one for ending in SECRETS for one in path.parent.glob(ending) if one.stat().st_mode & 0o077]
    return f"chmod 600 {' '.join(quote(str(one)) for one in sorted({path, *beside}))}"


def read_private(path: Path) -> bytes:
    """Read a secret. Raises: Misconfigured when it is missing or wider than 0600."""
    try:
        with path.open("rb") as file:
            if not (mode := stat.S_IMODE(os.fstat(file.fileno()).st_mode)) & 0o077:
                return file.read()
    except FileNotFoundError:
        raise Misconfigured(f"{path} is missing", "restore it from a backup of the home") from None
    except OSError as error:
        raise Misconfigured(f"cannot read {path}: {error.strerror}") from error
    raise Misconfigured(f"the secret {path} has mode {mode:04o} and can be read by others", _chmod_command(path))


def save_private_key(path: Path, key: PrivateKey) -> None:
    """PKCS#8 PEM, 0600."""
    write_private(path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def load_private_key(path: Path) -> PrivateKey:
    """Raises: Misconfigured when missing, wider than 0600, or not such a key."""
    raw = read_private(path)
    try:
        key = load_pem_private_key(raw, None)
    except X509_ERRORS as error:
        raise DamagedKey(f"{path} holds no private key that can be read") from error
    if not isinstance(key, Ed25519PrivateKey | EllipticCurvePrivateKey | X25519PrivateKey):
        raise Misconfigured(f"{path} holds a key of a type that is not used here")
    return key


def load_key_of[Key: Ed25519PrivateKey | EllipticCurvePrivateKey](
    certificate: x509.Certificate, path: Path, kind: type[Key] | tuple[type[Key], ...]
) -> Key:
    """The private key that a certificate is for. Raises: Misconfigured as `load_private_key`, and for another key."""
    key = load_private_key(path)
    if not isinstance(key, kind) or key.public_key() != certificate.public_key():
        raise DamagedKey(f"{path} is not the key of {path.stem}.crt")
    return key


def save_certificate(path: Path, certificate: x509.Certificate) -> None:
    """PEM, readable by all users: it is public."""
    write_public(path, certificate.public_bytes(Encoding.PEM))


def load_certificate(path: Path) -> x509.Certificate:
    """The first certificate of a PEM file. Raises: Misconfigured."""
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        certificate.public_key()  # parsed on first use
        return certificate
    except FileNotFoundError:
        raise Misconfigured(f"{path} is missing", "restore it from a backup of the home") from None
    except (OSError, *X509_ERRORS) as error:
        raise Misconfigured(f"{path} holds no certificate that can be read: {error}") from error


def load_trust_anchor(directory: Path) -> x509.Certificate:
    """The newest certificate of the federation's root in an identity folder. Raises: Misconfigured."""
    current = directory / CURRENT_ROOT
    return load_certificate(current if exists(current) else directory / FIRST_ROOT)


def _replace(path: Path, content: bytes, mode: int) -> None:
    try:
        with replacing_file(path, mode) as file:
            os.fchmod(file.fileno(), mode)  # whatever the umask
            file.write(content)
    except OSError as error:
        raise disk_error(error, f"cannot write {path}") from error
