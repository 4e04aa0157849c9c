"""The TLS contexts of setup, with a temporary key and certificate that exist only in memory."""

from __future__ import annotations

import os
import ssl
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from hafw.tools.setup.token import fingerprint_of

_DAYS = 3650
"""The dates are never checked: the other node knows the fingerprint, and its clock may be
wrong.
"""


def server_context() -> tuple[ssl.SSLContext, bytes]:
    """Return a TLS server context with a new self-signed certificate, and its fingerprint."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "hafw setup")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=_DAYS))
        .not_valid_after(now + timedelta(days=_DAYS))
        .sign(key, hashes.SHA256())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # OpenSSL reads only files. This one is in memory, and disappears with the descriptor.
    fd = os.memfd_create("hafw-setup", os.MFD_CLOEXEC)
    try:
        secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        with os.fdopen(os.dup(fd), "wb") as file:
            file.write(secret + certificate.public_bytes(Encoding.PEM))
        context.load_cert_chain(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)
    return context, fingerprint_of(certificate.public_bytes(Encoding.DER))


def client_context() -> ssl.SSLContext:
    """Return a TLS client context that verifies nothing. The caller must check the fingerprint."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
