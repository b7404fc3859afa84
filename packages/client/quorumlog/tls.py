"""TLS for clients: the context that all layers use, certificate files, and handshake diagnostics."""

import os
import re
import ssl
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple

type File = str | os.PathLike[str] | None

_REJECTION: Final = re.compile(r"ALERT_(\w*CERTIFICATE\w*|UNKNOWN_CA|DECRYPT_ERROR|HANDSHAKE_FAILURE)")
"""The alerts with which a server aborts a handshake, before it has read any request."""
_NOT_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


def client_context(*, trusts_system: bool, kind: type[ssl.SSLContext] | None = None) -> ssl.SSLContext:
    """Return a new TLS context of class `kind` for a client. Every connection uses one, so all accept the
    same certificates. With `trusts_system`, it has the system's CAs, or those of SSL_CERT_FILE.

    `ssl.create_default_context` would reject a CA without the extension keyUsage, such as one from
    `openssl req -x509`.
    """
    context = (kind or ssl.SSLContext)(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA is enough
    if trusts_system:
        context.load_default_certs()
    return context


class TlsFiles(NamedTuple):
    """Paths of PEM files. None defaults to QUORUMLOG_CACERT, QUORUMLOG_CERT or QUORUMLOG_KEY."""

    cacert: File = None
    cert: File = None
    key: File = None


class ClientTls:
    """Provides the SSL context for new connections, reloading changed files so certificates can rotate."""

    def __init__(self, files: TlsFiles) -> None:
        """Load the files. Raises ValueError naming any file that is missing or invalid."""
        self._paths = tuple(
            os.environ.get(f"QUORUMLOG_{name.upper()}", "").strip() if path is None else os.fspath(path)
            for name, path in files._asdict().items()
        )
        # QUORUMLOG_CACERT adds to the system's CAs instead of replacing them. It may have been set for the
        # store, while the coordinator is behind a proxy with a different CA.
        self._trusts_system = not files.cacert
        self._context = self._load()

    def context(self) -> ssl.SSLContext:
        with suppress(ValueError):  # during a rotation, the certificate and the key may not match yet
            self._context = self._load()
        return self._context

    def _load(self) -> ssl.SSLContext:
        stamps = tuple(map(_stamp, filter(None, self._paths)))
        system = ssl.get_default_verify_paths() if self._trusts_system else None
        return _context(*self._paths, system, stamps, ssl.SSLContext)


def _stamp(path: str) -> tuple[int, int, int]:
    """Return a value that changes when the file does. Raises ValueError if it cannot be read."""
    if "-----BEGIN" in path:  # the message below would show a private key
        raise ValueError("cacert, cert and key must be file paths, not file contents")
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from None
    return status.st_ino, status.st_mtime_ns, status.st_size


@lru_cache(maxsize=16)
def _context(
    cacert: str, cert: str, key: str, system: ssl.DefaultVerifyPaths | None, stamps: object, kind: object
) -> ssl.SSLContext:
    """Build an SSL context from the files. `stamps` and `kind` are only part of the cache key: a context
    from before gevent replaced its class cannot wrap a socket afterwards.

    The result is cached because loading takes milliseconds, and each XA branch creates a client.
    """
    if bool(cert) != bool(key):
        raise ValueError(f"{cert or key}: a certificate and its key must be given together")
    context = client_context(trusts_system=system is not None)
    try:
        if cacert:
            context.load_verify_locations(cacert)
    except OSError:
        raise ValueError(f"{cacert} contains no PEM certificates") from None
    try:
        if cert:
            context.load_cert_chain(cert, key, password="")  # or OpenSSL would prompt on the terminal
    except OSError:
        text = f"{cert} and {key} are not a certificate and its key in unencrypted PEM format"
        raise ValueError(text) from None
    return context


def handshake_failure(error: BaseException) -> str | None:
    """Describe a handshake error caused by misconfigured TLS, or return None for any other error.

    After such an error, the server is known not to have read the request.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the server's certificate is not trusted: {error.verify_message.rstrip('.')}"
    reason = getattr(error, "reason", None) if isinstance(error, ssl.SSLError) else None
    if reason in _NOT_TLS:
        return "the server does not speak TLS: try http://"
    if not (alert := _REJECTION.search(reason or "")):
        return None
    if alert[1] == "CERTIFICATE_REQUIRED":
        return "the server requires a client certificate"
    return f"the server rejected the client certificate: {alert[1].replace('_', ' ').lower()}"
