"""The TLS credentials of a component: its certificate and key, its member's CA, the federation's root."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from collective.core.errors import Refused
from collective.identity.certificates import PeerIdentity, read_identity, valid_from, valid_until
from collective.identity.keys import (
    check_private_directory,
    load_certificate,
    load_key_of,
    load_trust_anchor,
    save_certificate,
    save_private_key,
)


@dataclass(eq=False)
class Credentials:
    """One component's certificate, key and chain; `root` is the newest certificate of the federation's root.

    Renewed certificates are taken over while the process runs; `chain_pem` is a new object then, which is how new
    connections notice.
    """

    certificate: x509.Certificate
    key: EllipticCurvePrivateKey
    member_ca: x509.Certificate
    root: x509.Certificate

    @classmethod
    def load(cls, directory: Path, name: str) -> Credentials:
        """`NAME.crt`, `NAME.key`, `member-ca.crt` and `root-ca.crt` of an identity folder.

        Raises: Misconfigured when one is missing or unfit, or when the key (0600) or folder (0700) is open to others.
        """
        check_private_directory(directory)
        certificate = load_certificate(directory / f"{name}.crt")
        key = load_key_of(certificate, directory / f"{name}.key", EllipticCurvePrivateKey)
        return cls(certificate, key, load_certificate(directory / "member-ca.crt"), load_trust_anchor(directory))

    def save(self, directory: Path, name: str) -> None:
        """Write the leaf and its key (0600); the CAs' files are not touched."""
        save_private_key(directory / f"{name}.key", self.key)
        save_certificate(directory / f"{name}.crt", self.certificate)

    def take_over(self, certificate: x509.Certificate) -> None:
        """Use a renewed certificate from now on. Raises: Refused when it is for another key or component."""
        renewed = read_identity(certificate)
        if certificate.public_key() != self.key.public_key() or renewed.address != self.identity.address:
            raise Refused(f"the renewed certificate is not for {self.identity.address} and its key")
        self.certificate = certificate
        self._changed()

    def reload(self, directory: Path) -> bool:
        """Take over what was renewed in the component's identity folder; whether anything was. Raises: Misconfigured,
        Refused."""
        certificate = load_certificate(directory / f"{self.identity.address.local_part}.crt")
        authorities = load_certificate(directory / "member-ca.crt"), load_trust_anchor(directory)
        if (certificate, *authorities) == (self.certificate, self.member_ca, self.root):
            return False
        self.take_over(certificate)
        self.member_ca, self.root = authorities
        self._changed()
        return True

    def count(self, now: float) -> bool:
        """Whether the whole chain is valid at `now`, in seconds since 1970."""
        chain = (self.certificate, self.member_ca, self.root)
        return all(valid_from(one) <= now < valid_until(one) for one in chain)

    def ends(self) -> dict[str, float]:
        """When the certificates of the chain end, in seconds since 1970; the component's by its kind."""
        chain = {str(self.identity.kind): self.certificate, "member-ca": self.member_ca, "root-ca": self.root}
        return {name: valid_until(certificate) for name, certificate in chain.items()}

    def _changed(self) -> None:
        for name in ("identity", "chain_pem", "root_pem"):
            self.__dict__.pop(name, None)

    @cached_property
    def identity(self) -> PeerIdentity:
        """This component's identity."""
        return read_identity(self.certificate)

    @cached_property
    def chain_pem(self) -> bytes:
        """Leaf, then member CA."""
        return self.certificate.public_bytes(Encoding.PEM) + self.member_ca.public_bytes(Encoding.PEM)

    @cached_property
    def key_pem(self) -> bytes:
        """PKCS#8, unencrypted: for TLS libraries that take PEM."""
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    @cached_property
    def root_pem(self) -> bytes:
        """The only trust anchor."""
        return self.root.public_bytes(Encoding.PEM)
