"""Tests this member's certificate in a TLS handshake with itself, to learn whether the others will accept it.

A peer that rejects a certificate just closes the connection. It uses the same CAs and rules, so this member
can get the reason from its own OpenSSL.
"""

import ssl
from typing import Final, NamedTuple

from ngrpc.tls.restrictions import Restrictions
from quorumlog.tls import client_context

_WRONG_PURPOSE: Final = "unsuitable certificate purpose"


class OwnCertificate(NamedTuple):
    """The result of testing this member's certificate."""

    problem: str | None
    """Why the certificate is unusable or would be rejected, or None. The peer URL's host is not checked."""
    expires_s: float
    """When it expires, in Unix time; 0 if `problem` is set."""


def examine(certificate: str, key: str, authorities: str, restrictions: Restrictions) -> OwnCertificate:
    """Run an in-memory TLS handshake with this certificate on both sides. Takes about 10 ms."""
    try:
        return _shake_hands(certificate, key, authorities, restrictions)
    except ssl.SSLCertVerificationError as error:
        problem = error.verify_message
        if problem == _WRONG_PURPOSE:
            problem += ": it must be valid both for servers and for clients"
        return OwnCertificate(problem, 0)
    except (OSError, ValueError) as error:
        return OwnCertificate(str(error), 0)


def _shake_hands(certificate: str, key: str, authorities: str, restrictions: Restrictions) -> OwnCertificate:
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), client_context(trusts_system=False)
    client.check_hostname = False
    server.verify_mode = ssl.CERT_REQUIRED
    server.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    for context in (server, client):
        context.load_cert_chain(certificate, key, password="")
        context.load_verify_locations(authorities)
        restrictions.apply(context)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    unfinished = [client_end, server_end]
    while unfinished:
        for end in tuple(unfinished):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            unfinished.remove(end)
    presented = client_end.getpeercert()
    assert presented is not None
    return OwnCertificate(None, ssl.cert_time_to_seconds(str(presented["notAfter"])))
