"""The TLS certificate of a node's HTTP API: one PEM file with the chain and the key. Shell."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths

if TYPE_CHECKING:
    import ssl

VALID_DAYS = 3650
NOTICE_DAYS = 30


def certificate_file(paths: NodePaths) -> Path:
    """Return the path of a node's certificate and key."""
    return paths.etc / "api.pem"


def server_context(file: Path) -> ssl.SSLContext:
    """Return a TLS server context with the certificate in a file. Raises StateError."""
    import ssl  # hafwd needs it only if the HTTP API is on.

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    try:
        context.load_cert_chain(file, password="")  # Or OpenSSL would ask for one.
    except OSError as error:
        why = error.reason if isinstance(error, ssl.SSLError) else error.strerror
        raise StateError(
            f"cannot use {file} ({why or 'not PEM'}): it needs a certificate and its unencrypted "
            "key. Remove the file to get a self-signed certificate"
        ) from None
    return context


def renewal_period(file: Path) -> tuple[float, float] | None:
    """Return the Unix times at which a certificate is overdue for renewal, and expires.

    ACME clients renew when a third of the lifetime is left, so a short-lived certificate is
    overdue only in its last fifth. Return None if only OpenSSL can parse it. Raises OSError.
    """
    from cryptography import x509

    try:
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
        end = certificate.not_valid_after_utc
        lifetime = end - certificate.not_valid_before_utc
    except (ValueError, x509.InvalidVersion):
        return None
    notice = min(timedelta(days=NOTICE_DAYS), lifetime / 5)
    return (end - notice).timestamp(), end.timestamp()


def create_self_signed(file: Path, node: str, addresses: Iterable[str]) -> None:
    """Write a new key and a certificate for a node's name and addresses. Raises StateError."""
    # Imported late, because hafw-webd and most hafwd processes never need these modules.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"hafw {node}")])
    names: list[x509.GeneralName] = [x509.DNSName(node), x509.DNSName("localhost")]
    names += [x509.IPAddress(ip) for ip in map(ip_address, addresses) if not ip.is_unspecified]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=VALID_DAYS))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write_atomically(file, certificate.public_bytes(Encoding.PEM) + secret, mode=0o600)
