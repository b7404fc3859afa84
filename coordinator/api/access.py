"""Access control: a request needs a bearer token with its route's role. If no tokens are configured, the
API is as open as the store that has its records, and no more."""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache, partial
from hashlib import sha256
from hmac import compare_digest
from ipaddress import ip_address
from typing import Final, TypeAlias

from coordinator.api.messages import Request
from coordinator.errors import Forbidden, NoTokenFile, Unauthenticated
from coordinator.scope import UNBOUND, Scope
from quorumlog._text.words import unquoted

_HOST: Final = re.compile(r"\[(?P<ipv6>[^\]]+)\](:\d*)?|(?P<name>[^:\[\]]+)(:\d*)?")

StoreRequirement: TypeAlias = Callable[[bool], str]
"""Takes `Request.is_tls`. Returns what the store requires and such a client has not shown, as in "a login";
"" if there is nothing."""


class Role(StrEnum):
    """What a token allows."""

    SUBMIT = "submit"
    """Run transactions."""
    READ = "read"
    """See all transactions, with their payloads."""
    OPERATE = "operate"
    """Submit and read, and also intervene in transactions."""


@dataclass(frozen=True, slots=True)
class Token:
    """A token. Only its hash is kept, so the secret appears in no log and no memory dump."""

    digest: bytes
    roles: frozenset[Role]
    name: str
    """The owner, whom the timeline of a transaction names after an intervention."""
    scope: Scope = UNBOUND


class Access:
    """Authenticates and authorizes a request before its body is read."""

    def __init__(
        self, tokens: Sequence[Token], names: Iterable[str], store_requires: StoreRequirement | None = None
    ) -> None:
        """Without `tokens`, a client may do everything, unless the store requires more of it. Later changes
        of `tokens` take effect, but never open the API. `names` are additional host names of this server."""
        self._tokens = tokens
        self._needs_token = bool(tokens)
        self._store_requires = None if tokens else store_requires
        self._is_own = lru_cache(maxsize=64)(partial(_is_own, frozenset(name.lower() for name in names)))

    def admit(self, request: Request, role: Role | None) -> str:
        """Set the `caller` and the `scope` of a request, and return the former. Raises Unauthenticated,
        Forbidden. With the role None everybody is admitted."""
        headers = request.headers
        token = self._token_of(request) if self._needs_token else None
        if token is not None:
            request.caller, request.scope, request.has_token = token.name, token.scope, True
        if "x-quorumlog-epoch" in headers:
            # This is a call from a coordinator. A transaction that used the API as its participant could
            # bypass the role check, and could start transactions forever.
            raise Forbidden("a transaction may not call a coordinator")
        if role in (Role.SUBMIT, Role.OPERATE) and _is_of_other_site(request):
            # Cross-site request forgery: any web page can make a visitor's browser send requests here, with
            # the rights of this machine or user. The page cannot read the responses, but they take effect.
            raise Forbidden("a page of another site may not change anything here")
        if role is not None:
            self.check_store(request)
        if self._needs_token:
            _check_role(token, role)
        elif request.is_tls or self._is_own(headers.get("host", "")):
            request.caller = request.remote or "this machine"
        else:
            # A page can give its own host name the address 127.0.0.1 (DNS rebinding). The browser then
            # treats this server as the site of the page, which may read all answers. The name in this
            # header reveals that. If tokens are required it does not matter: the page has none.
            # Nor does it with TLS: the certificate is not valid for the page's name.
            raise Forbidden("the Host header has neither an address nor a name that this server was given")
        return request.caller

    @property
    def follows_store(self) -> bool:
        """Whether the store's state decides who is admitted."""
        return self._store_requires is not None

    def check_store(self, request: Request) -> None:
        """Raise NoTokenFile if admitting a request would make this port more open than the store."""
        if self._store_requires and (required := self._store_requires(request.is_tls)):
            raise NoTokenFile(
                f"the store requires {required}, so the coordinator requires a token, but this node has "
                "none. Restart it with --coordinator-token-file: see `quorumlog manual security`"
            )

    def _token_of(self, request: Request) -> Token | None:
        digest = sha256(_given_token(request.headers.get("authorization", ""))).digest()
        found = None
        for token in self._tokens:  # compare all of them, so that timing reveals nothing
            if compare_digest(token.digest, digest):
                found = token
        return found


def _check_role(token: Token | None, role: Role | None) -> None:
    if role is None:
        return
    if token is None:
        raise Unauthenticated("send a token of this server: `Authorization: Bearer TOKEN`")
    if role not in token.roles and Role.OPERATE not in token.roles:
        raise Forbidden(f"the token of {token.name} lacks the role {role}")


def _is_own(names: frozenset[str], host: str) -> bool:
    """Return whether a Host header has an address, or one of the names of this server."""
    found = _HOST.fullmatch(host)
    if found is None:
        return not host  # browsers always send it
    name = (found["ipv6"] or found["name"]).lower().removesuffix(".")
    return name == "localhost" or name in names or _is_address(name)


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _given_token(authorization: str) -> bytes:
    """Return the token of a request; b"" if it has none. Quotes are stripped, as in the file.

    DTM's clients cannot send tokens. But most accept an address like `http://any:TOKEN@host:port`, which
    HTTP libraries turn into a user name and a password.
    """
    scheme, _, value = authorization.partition(" ")
    token = ""
    if scheme.lower() == "bearer":
        token = value
    elif scheme.lower() == "basic":
        with suppress(ValueError):
            token = b64decode(value, validate=True).partition(b":")[2].decode("utf-8", "surrogateescape")
    return unquoted(token).encode("utf-8", "surrogateescape")


def _is_of_other_site(request: Request) -> bool:
    site = request.headers.get("sec-fetch-site")
    if site is not None:
        return site not in ("same-origin", "none")
    origin = request.headers.get("origin")
    return origin is not None and origin.partition("://")[2] != request.headers.get("host")
