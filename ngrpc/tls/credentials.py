"""TLS certificates from files. Servers and clients reload changed files, since a process may outlive its
certificates.

Every certificate in a CA file is trusted, as in Go, even an intermediate CA without its root.
"""

import logging
import os
import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from ngrpc.tls.restrictions import UNRESTRICTED, Restrictions
from quorumlog.tls import client_context

logger = logging.getLogger(__name__)

_MISMATCH: Final = "KEY_VALUES_MISMATCH"


def server_credentials(
    certificate: str, key: str, client_authorities: str = "", restrictions: Restrictions = UNRESTRICTED
) -> ssl.SSLContext:
    """Return a server's TLS context, from paths of PEM files. With `client_authorities`, clients need a
    certificate signed by one of these CAs.

    Raises OSError and ValueError, which name the file.
    """
    return _ReloadingContext.of(_Files(True, certificate, key, client_authorities, restrictions))


def channel_credentials(
    authorities: str = "", certificate: str = "", key: str = "", restrictions: Restrictions = UNRESTRICTED
) -> ssl.SSLContext:
    """Return a client's TLS context. It accepts certificates signed by `authorities` (by default, the
    system's CAs), and presents `certificate` on request. Raises OSError and ValueError, which name the
    file."""
    if bool(certificate) != bool(key):
        raise ValueError(f"{certificate or key}: a certificate and its key must be given together")
    return _ReloadingContext.of(_Files(False, certificate, key, authorities, restrictions))


def pem_in_use(credentials: ssl.SSLContext) -> tuple[bytes, bytes]:
    """Return the certificate and CA PEM data that `credentials` uses for new connections. The data differs
    from the files on disk while they fail to load. Either may be empty."""
    assert isinstance(credentials, _ReloadingContext)
    return credentials.current_pem()


class _Files(NamedTuple):
    is_server: bool
    certificate: str
    key: str
    authorities: str
    restrictions: Restrictions

    def stamp(self) -> tuple[object, ...]:
        """Return a value that changes with the files."""
        paths = (self.certificate, self.key, self.authorities, self.restrictions.crl)
        try:
            stats = [os.stat(path) for path in paths if path]
        except OSError as error:  # `load_into` will report the error
            return (error.filename,)
        return tuple((status.st_ino, status.st_mtime_ns, status.st_size) for status in stats)

    def new_context(self, kind: type[ssl.SSLContext]) -> ssl.SSLContext:
        if self.is_server:
            return kind(ssl.PROTOCOL_TLS_SERVER)
        return client_context(trusts_system=not self.authorities, kind=kind)

    def load_into(self, context: ssl.SSLContext) -> tuple[bytes, bytes]:
        """Load the files, and return the contents of `certificate` and `authorities`."""
        (self._load_server if self.is_server else self._load_client)(context)
        self.restrictions.apply(context)
        return _read(self.certificate), _read(self.authorities)

    def _load_client(self, context: ssl.SSLContext) -> None:
        if self.authorities:
            _load_authorities(context, self.authorities)
        if self.certificate:
            _load_certificate(context, self.certificate, self.key)

    def _load_server(self, context: ssl.SSLContext) -> None:
        _load_certificate(context, self.certificate, self.key)
        if self.authorities:
            _load_authorities(context, self.authorities)
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            # Without tickets, each connection presents its certificate again, which may have expired.
            context.options |= ssl.OP_NO_TICKET
            context.num_tickets = 0


class _ReloadingContext(ssl.SSLContext):
    """A context that uses the current files for each new connection.

    When the files change, a new context with an empty session cache takes over. With the old context, clients
    could resume a session without having their certificates checked again.
    """

    _files: _Files
    _stamp: tuple[object, ...]
    _pem: tuple[bytes, bytes]
    _protocols: tuple[str, ...] = ()
    _newest: ssl.SSLContext | None = None
    """The replacement context, if the files have changed."""

    @classmethod
    def of(cls, files: _Files) -> _ReloadingContext:
        stamp = files.stamp()
        # gevent may have replaced `ssl.SSLContext` since our import, which breaks the old class's setters.
        kind = type(cls.__name__, (cls, ssl.SSLContext), {})
        context = cast("_ReloadingContext", files.new_context(kind))
        context._pem = files.load_into(context)
        context._files, context._stamp = files, stamp
        return context

    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        self._protocols = tuple(alpn_protocols)
        super().set_alpn_protocols(self._protocols)
        if self._newest is not None:
            self._newest.set_alpn_protocols(self._protocols)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        """Start a connection. Event loops call this."""
        self._reload_if_changed()
        wrap = super().wrap_bio if self._newest is None else self._newest.wrap_bio
        return wrap(*arguments, **options)

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        self._reload_if_changed()
        wrap = super().wrap_socket if self._newest is None else self._newest.wrap_socket
        return wrap(*arguments, **options)

    def current_pem(self) -> tuple[bytes, bytes]:
        self._reload_if_changed()
        return self._pem

    def _reload_if_changed(self) -> None:
        try:
            stamp = self._files.stamp()
            if stamp == self._stamp:
                return
            self._stamp = stamp
            fresh = self._files.new_context(ssl.SSLContext)
            self._pem = self._files.load_into(fresh)
            fresh.set_alpn_protocols(self._protocols)
            self._newest = fresh
            path = self._files.certificate or self._files.authorities
            logger.info("reloaded the certificate from %s", path)
        except (OSError, ValueError) as error:
            logger.warning("the previous certificate remains in use: %s", error)


def _load_certificate(context: ssl.SSLContext, certificate: str, key: str) -> None:
    _check_readable(certificate, key)
    try:
        # Pass an empty password, or OpenSSL would prompt for one on the terminal.
        context.load_cert_chain(certificate, key, password="")
    except ssl.SSLError as error:
        if error.reason == _MISMATCH:
            raise ValueError(f"{key}: the key does not match the certificate in {certificate}") from error
        text = f"{certificate} and {key} are not a PEM certificate and its unencrypted key"
        raise ValueError(text) from error


def _load_authorities(context: ssl.SSLContext, path: str) -> None:
    _check_readable(path)
    try:
        context.load_verify_locations(path)
    except ssl.SSLError as error:
        raise ValueError(f"{path} contains no PEM certificates") from error


def _read(path: str) -> bytes:
    return Path(path).read_bytes() if path else b""


def _check_readable(*paths: str) -> None:
    """Raise an OSError that names the file, which OpenSSL's error does not."""
    for path in paths:
        with open(path, "rb"):
            pass
