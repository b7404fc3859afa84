"""Access control: a request needs a bearer token with its route's role. Without configured tokens, the API is
exactly as open as the store that holds its records."""

import logging
import re
import stat
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache, partial
from hashlib import sha256
from hmac import compare_digest
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from coordinator.api.messages import Request
from coordinator.errors import Forbidden, NoTokenFile, Unauthenticated
from coordinator.scope import UNBOUND, Scope
from quorumlog._protocol.limits import NAME_CHARACTERS_MAX
from quorumlog._text.files import decoded
from quorumlog._text.words import unquoted

_HOST: Final = re.compile(r"\[(?P<ipv6>[^\]]+)\](:\d*)?|(?P<name>[^:\[\]]+)(:\d*)?")

type StoreRequirement = Callable[[bool], str | None]
"""Takes `Request.is_tls`. Returns the credential that the store requires and the client has not presented,
such as "a login", or None."""

logger = logging.getLogger(__name__)

TOKEN_CHARACTERS_MIN: Final = 16
"""Shorter tokens can be guessed."""

_RIGHTS: Final = re.compile(r"(?P<rights>[^\s,]+(\s*,\s*[^\s,]+)*)(\s+(?P<name>.*))?")
_BINDING: Final = re.compile(r"\bservice\s*=", re.IGNORECASE)


class Role(StrEnum):
    SUBMIT = "submit"
    """Run transactions."""
    READ = "read"
    """See all transactions, with their payloads."""
    OPERATE = "operate"
    """Submit and read, and also intervene in transactions."""


_USAGE: Final = f"expected roles after the token: {', '.join(Role)}; then optionally service=SERVICE"


@dataclass(frozen=True, slots=True)
class Token:
    """A bearer token and its rights. Only its hash is kept, so the secret appears in no log and no memory
    dump."""

    digest: bytes
    roles: frozenset[Role]
    name: str
    """The owner's name, which a transaction's timeline records for each intervention."""
    scope: Scope = UNBOUND


class Access:
    def __init__(
        self, tokens: Sequence[Token], names: Iterable[str], store_requires: StoreRequirement | None = None
    ) -> None:
        """Without `tokens`, a client may do anything, unless the store requires credentials. Later changes to
        `tokens` take effect, but never open the API. `names` are additional host names of this server."""
        self._tokens = tokens
        self._needs_token = bool(tokens)
        self._store_requires = None if tokens else store_requires
        self._is_own_host = lru_cache(maxsize=64)(
            partial(_is_own_host, frozenset(name.lower() for name in names))
        )

    def admit(self, request: Request, role: Role | None) -> str:
        """Set a request's `caller` and `scope`, and return the caller. A `role` of None admits everyone.
        Raises Unauthenticated, Forbidden."""
        headers = request.headers
        token = self._find_token(request) if self._needs_token else None
        if token is not None:
            request.caller, request.scope, request.has_token = token.name, token.scope, True
        if "x-quorumlog-epoch" in headers:
            # This is a call from a coordinator. A transaction that used the API as its participant could
            # bypass the role check, and could start transactions forever.
            raise Forbidden("a transaction may not call a coordinator")
        if role in (Role.SUBMIT, Role.OPERATE) and _is_cross_site(request):
            # Cross-site request forgery: any web page can make a visitor's browser send requests here, with
            # the rights of this machine or user. The page cannot read the responses, but they take effect.
            raise Forbidden("cross-site requests may not modify anything")
        if role is not None:
            self.check_store(request)
        if self._needs_token:
            _check_role(token, role)
        elif request.is_tls or self._is_own_host(headers.get("host", "")):
            request.caller = request.remote or "this machine"
        else:
            # DNS rebinding: a page can resolve its own host name to 127.0.0.1. The browser then treats this
            # server as same-origin, and the page can read all responses. The Host header exposes the attack.
            # Tokens also prevent it, since the page has none, and so does TLS, since the certificate does not
            # match the page's name.
            raise Forbidden("the Host header is not an IP address or a configured name of this server")
        return request.caller

    @property
    def follows_store(self) -> bool:
        return self._store_requires is not None

    def check_store(self, request: Request) -> None:
        """Raise NoTokenFile if admitting a request would make this port more permissive than the store."""
        if self._store_requires and (required := self._store_requires(request.is_tls)):
            raise NoTokenFile(
                f"the store requires {required}, so the coordinator requires a token, but this node has "
                "none. Restart it with --coordinator-token-file: see `quorumlog manual security`"
            )

    def _find_token(self, request: Request) -> Token | None:
        digest = sha256(_bearer_token(request.headers.get("authorization", ""))).digest()
        matched = None
        for token in self._tokens:  # compare all of them, so that timing reveals nothing
            if compare_digest(token.digest, digest):
                matched = token
        return matched


def _check_role(token: Token | None, role: Role | None) -> None:
    if role is None:
        return
    if token is None:
        raise Unauthenticated("send a token of this server: `Authorization: Bearer TOKEN`")
    if role not in token.roles and Role.OPERATE not in token.roles:
        raise Forbidden(f"the token of {token.name} lacks the role {role}")


def _is_own_host(names: frozenset[str], host: str) -> bool:
    """Return whether a Host header is an IP address or one of this server's names."""
    match = _HOST.fullmatch(host)
    if match is None:
        return not host  # browsers always send it
    name = (match["ipv6"] or match["name"]).lower().removesuffix(".")
    return name == "localhost" or name in names or _is_address(name)


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _bearer_token(authorization: str) -> bytes:
    """Return a request's token, or b"". Quotes are stripped, as in the token file.

    DTM's clients cannot send bearer tokens, but most accept an address like `http://any:TOKEN@host:port`,
    which HTTP libraries convert to basic authentication.
    """
    scheme, _, value = authorization.partition(" ")
    token = ""
    if scheme.lower() == "bearer":
        token = value
    elif scheme.lower() == "basic":
        with suppress(ValueError):
            token = b64decode(value, validate=True).partition(b":")[2].decode("utf-8", "surrogateescape")
    return unquoted(token).encode("utf-8", "surrogateescape")


def _is_cross_site(request: Request) -> bool:
    site = request.headers.get("sec-fetch-site")
    if site is not None:
        return site not in ("same-origin", "none")
    origin = request.headers.get("origin")
    return origin is not None and origin.partition("://")[2] != request.headers.get("host")


def read_tokens(path: Path) -> list[Token]:
    """Read a token file, which must contain at least one token. Raises ValueError, OSError.

        TOKEN ROLE[,ROLE...][,service=SERVICE[,join=SERVICE...][,unowned]] [NAME]

    The service binding goes among the roles, where a misspelling is an error. As part of the name it would be
    ignored, and the token would grant too much.
    """
    if path.stat().st_mode & stat.S_IROTH:
        logger.warning("%s can be read by every user of this machine: chmod o-r it", path)
    try:
        lines = decoded(path.read_bytes()).splitlines()
    except ValueError as error:
        raise ValueError(f"{path} is {error}") from None
    tokens = list(_parse_lines(lines, str(path)))
    if not tokens:
        raise ValueError(f"{path} has no token, so nobody could use the API")
    if len({token.digest for token in tokens}) < len(tokens):
        raise ValueError(f"{path} has a duplicate token")
    return tokens


def _parse_lines(lines: Iterable[str], path: str) -> Iterator[Token]:
    for number, line in enumerate(lines, 1):
        # A spreadsheet puts quotes around a cell, which may be the whole line.
        text, *others = (unquoted(line) if line.count('"') == 2 else line).split(maxsplit=1) or ["#"]
        text = unquoted(text)
        if text.startswith("#"):
            continue
        where = f"{path}, line {number}"  # never the line itself, which holds a secret
        try:
            token = _parse_token(text, "".join(others).strip(), f"line {number}")
        except ValueError as error:
            raise ValueError(f"{where}: {error}") from None
        if not token.scope.service and _BINDING.search(token.name):
            logger.warning(
                "%s: this token is not bound to a service. Put a comma before service=, and no space", where
            )
        yield token


def _parse_token(secret: str, rest: str, default_name: str) -> Token:
    if len(secret) < TOKEN_CHARACTERS_MIN:
        raise ValueError(f"a token must have at least {TOKEN_CHARACTERS_MIN} characters")
    match = _RIGHTS.fullmatch(rest)
    if match is None:
        raise ValueError(_USAGE)
    roles, scope = _parse_rights(word.strip(" \t\"'") for word in match["rights"].split(","))
    name = unquoted(match["name"] or "")
    if name.partition(" ")[0].lower() in set(Role) - roles and Role.OPERATE not in roles:
        # `submit read` means both roles. Taking `read` as the name would silently drop that role.
        raise ValueError("put a comma between roles, and do not start a name with a role")
    return Token(sha256(secret.encode()).digest(), roles, name or scope.service or default_name, scope)


def _parse_rights(words: Iterable[str]) -> tuple[frozenset[Role], Scope]:
    roles: set[Role] = set()
    services: dict[str, list[str]] = {"service": [], "join": []}
    reaches_unowned = False
    for word in words:
        key, equals, value = word.partition("=")
        if equals and key.lower() in services:
            services[key.lower()].append(_service_name(value))
        elif word.lower() == "unowned":
            reaches_unowned = True
        elif word.lower() in set(Role):
            roles.add(Role(word.lower()))
        else:
            raise ValueError(_USAGE)
    bindings, joins = services["service"], services["join"]
    if not roles:
        raise ValueError(_USAGE)
    if len(bindings) > 1:
        raise ValueError("a token can be bound to only one service")
    if not bindings and (joins or reaches_unowned):
        raise ValueError("join and unowned need service=SERVICE")
    return frozenset(roles), Scope("".join(bindings), frozenset(joins), reaches_unowned)


def _service_name(text: str) -> str:
    """Parse a service name, in which spaces and commas are percent-encoded."""
    name = unquote(text.strip("\"'"))
    if not 0 < len(name) <= NAME_CHARACTERS_MAX or not name.isprintable():
        raise ValueError(f"a service name must have 1 to {NAME_CHARACTERS_MAX} printable characters")
    return name
