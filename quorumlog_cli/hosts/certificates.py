"""Certificate authorities (CAs), and the certificates that they issue. All keys are ECDSA P-256."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorumlog_cli.hosts.names import Host, parse_ip

AUTHORITY_LIFETIME: Final = timedelta(days=3653)
CERTIFICATE_LIFETIME: Final = timedelta(days=365)
_CLOCK_SKEW_MARGIN: Final = timedelta(days=1)
"""How far certificates are backdated, so that a host with a slow clock accepts them."""


class KeyPair(NamedTuple):
    """A certificate and its private key, in PEM."""

    certificate: bytes
    key: bytes


@dataclass(frozen=True)
class Authority:
    """A CA. Its methods raise ValueError if the CA has expired or their input is invalid."""

    _certificate: x509.Certificate
    _key: ec.EllipticCurvePrivateKey

    @classmethod
    def create(cls, name: str) -> Authority:
        key = _new_key()
        builder = (
            _builder(_subject(name), key.public_key(), _now() + AUTHORITY_LIFETIME, is_authority=True)
            .issuer_name(_subject(name))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        )
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, pair: KeyPair) -> Authority:
        certificate = _parse(pair.certificate)
        try:
            key = serialization.load_pem_private_key(pair.key, password=None)
        except ValueError, TypeError:
            raise ValueError("the key is damaged, or has a passphrase") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise ValueError("the key does not belong to the certificate")
        return cls(certificate, key)

    @property
    def pem(self) -> KeyPair:
        return KeyPair(self._certificate.public_bytes(serialization.Encoding.PEM), _key_pem(self._key))

    def issue_for_member(self, name: str, addresses: Sequence[str]) -> KeyPair:
        """Issue a certificate for both server and client use. `addresses` starts with the host's own."""
        purposes = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        return self._issue(name, [purposes, _alternative_names(addresses)])

    def issue_for_client(self, user: str) -> KeyPair:
        return self._issue(user, [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])])

    def renew(self, certificate: bytes, addresses: Sequence[str]) -> bytes:
        """Return a new certificate with the same key, subject and purposes. A client has no addresses."""
        old = self._verify(certificate)
        key = old.public_key()
        assert isinstance(key, ec.EllipticCurvePublicKey)
        purposes = [ext.value for ext in old.extensions if isinstance(ext.value, x509.ExtendedKeyUsage)]
        return self._sign(
            old.subject, key, [*purposes, _alternative_names(addresses)] if addresses else purposes
        )

    def get_host(self, certificate: bytes) -> Host:
        """Return the host of a certificate created by `issue_for_member`."""
        [name] = self._verify(certificate).subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        address, *_ = self.get_addresses(certificate)
        return Host(str(name.value), address)

    def get_addresses(self, certificate: bytes) -> list[str]:
        """Return the DNS names and IP addresses for which a certificate is valid."""
        values = (extension.value for extension in self._verify(certificate).extensions)
        return [
            str(n.value) for names in values if isinstance(names, x509.SubjectAlternativeName) for n in names
        ]

    def get_expiry(self, certificate: bytes) -> datetime:
        return self._verify(certificate).not_valid_after_utc

    def _verify(self, certificate: bytes) -> x509.Certificate:
        parsed = _parse(certificate)
        try:
            parsed.verify_directly_issued_by(self._certificate)
        except ValueError, TypeError, InvalidSignature:
            raise ValueError("this certificate was issued by another CA") from None
        return parsed

    def _issue(self, name: str, extensions: Iterable[x509.ExtensionType]) -> KeyPair:
        key = _new_key()
        return KeyPair(self._sign(_subject(name), key.public_key(), extensions), _key_pem(key))

    def _sign(
        self, subject: x509.Name, key: ec.EllipticCurvePublicKey, extensions: Iterable[x509.ExtensionType]
    ) -> bytes:
        ca_expiry = self._certificate.not_valid_after_utc
        if ca_expiry <= _now():
            raise ValueError(f"the CA expired on {ca_expiry:%Y-%m-%d}")
        builder = (
            _builder(subject, key, min(_now() + CERTIFICATE_LIFETIME, ca_expiry), is_authority=False)
            .issuer_name(self._certificate.subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        )
        # Python's clients reject a certificate that does not identify its issuer's key.
        for ext in (x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), *extensions):
            builder = builder.add_extension(ext, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePublicKey, end: datetime, *, is_authority: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_now() - _CLOCK_SKEW_MARGIN)
        .not_valid_after(end)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _alternative_names(addresses: Sequence[str]) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName(
        x509.IPAddress(ip) if (ip := parse_ip(address)) else x509.DNSName(address) for address in addresses
    )


def _parse(certificate: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(certificate)
    except ValueError:
        raise ValueError("the certificate is damaged") from None


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _new_key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _now() -> datetime:
    return datetime.now(UTC)
