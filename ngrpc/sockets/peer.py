"""The address and TLS identity of a connection's client."""

import asyncio
from abc import abstractmethod


def address_of(transport: asyncio.BaseTransport | None) -> str:
    """Return the client's address in gRPC's notation."""
    name = None if transport is None else transport.get_extra_info("peername")
    if not isinstance(name, tuple):
        return "unix:"
    return f"ipv6:[{name[0]}]:{name[1]}" if ":" in name[0] else f"ipv4:{name[0]}:{name[1]}"


def get_auth_context(transport: asyncio.BaseTransport | None) -> dict[str, list[bytes]]:
    """Return the names in the client's verified certificate, or {} if there is none."""
    certificate = None if transport is None else transport.get_extra_info("peercert")
    if not certificate:
        return {}
    context: dict[str, list[bytes]] = {"transport_security_type": [b"ssl"]}
    for part in certificate.get("subject", ()):
        for name, value in part:
            if name == "commonName":
                context.setdefault("x509_common_name", []).append(value.encode())
    names = [value.encode() for _, value in certificate.get("subjectAltName", ())]
    if names:
        context["x509_subject_alternative_name"] = names
    return context


class Identities:
    """A mixin with the context methods that derive from `auth_context`."""

    @abstractmethod
    def auth_context(self) -> dict[str, list[bytes]]: ...

    def peer_identity_key(self) -> str | None:
        """Return the key of `auth_context` that identifies the client."""
        context = self.auth_context()
        return next(
            (key for key in ("x509_subject_alternative_name", "x509_common_name") if key in context), None
        )

    def peer_identities(self) -> list[bytes] | None:
        key = self.peer_identity_key()
        return None if key is None else self.auth_context()[key]
