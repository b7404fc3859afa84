"""Access control: a request needs a bearer token with its route's role. If no tokens are configured, the
API is open to everybody who can reach the port, which is on loopback unless `--insecure` is given."""

from __future__ import annotations

import logging
import re
import stat
from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache, partial
from hashlib import sha256
from hmac import compare_digest
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from coordinator.api.messages import Request
from coordinator.errors import CoordinatorError
from kvstore.text.files import decoded
from kvstore.text.words import unquoted

logger = logging.getLogger(__name__)

TOKEN_CHARACTERS_MIN: Final = 16
"""Shorter tokens can be guessed."""

_ROLES: Final = re.compile(r"(?P<roles>[^\s,]+(\s*,\s*[^\s,]+)*)(\s+(?P<name>.*))?")
_HOST: Final = re.compile(r"\[(?P<ipv6>[^\]]+)\](:\d*)?|(?P<name>[^:\[\]]+)(:\d*)?")


class Role(StrEnum):
    """What a token allows."""

    SUBMIT = "submit"
    """Run transactions."""
    READ = "read"
    """See all transactions, with their payloads."""
    OPERATE = "operate"
    """Submit and read, and also intervene in transactions."""


class Unauthenticated(CoordinatorError):
    """The request has no token, or an unknown one."""


class Forbidden(CoordinatorError):
    """The request is never allowed, or the token lacks the role for it."""


@dataclass(frozen=True, slots=True)
class Token:
    """A token. Only its hash is kept, so the secret appears in no log and no memory dump."""

    digest: bytes
    roles: frozenset[Role]
    name: str
    """The owner, whom the timeline of a transaction names after an intervention."""


def read_tokens(path: Path) -> list[Token]:
    """Read a file with a line `TOKEN ROLE[,ROLE...] [NAME]` for each token. Raises ValueError, OSError."""
    if path.stat().st_mode & stat.S_IROTH:
        logger.warning("%s can be read by every user of this machine: chmod o-r it", path)
    try:
        lines = decoded(path.read_bytes()).splitlines()
    except ValueError as error:
        raise ValueError(f"{path} is {error}") from None
    tokens = list(_parse_tokens(lines, str(path)))
    if not tokens:
        raise ValueError(f"{path} has no token, so nobody could use the API")
    if len({token.digest for token in tokens}) < len(tokens):
        raise ValueError(f"{path} has a token twice")
    return tokens


def _parse_tokens(lines: Iterable[str], path: str) -> Iterator[Token]:
    for number, line in enumerate(lines, 1):
        # A spreadsheet puts quotes around a cell, which may be the whole line.
        text, *others = (unquoted(line) if line.count('"') == 2 else line).split(maxsplit=1) or ["#"]
        text = unquoted(text)
        if text.startswith("#"):
            continue
        where = f"{path}, line {number}"  # never the line itself, which holds a secret
        if len(text) < TOKEN_CHARACTERS_MIN:
            raise ValueError(f"{where}: a token has at least {TOKEN_CHARACTERS_MIN} characters")
        found = _ROLES.fullmatch("".join(others).strip())
        try:
            words = found["roles"].lower().split(",") if found else []
            roles = frozenset(Role(word.strip(" \t\"'")) for word in words or [""])
        except ValueError:
            raise ValueError(f"{where}: after the token come its roles: {', '.join(Role)}") from None
        name = unquoted(found["name"] or "") if found else ""
        first = name.partition(" ")[0].lower()
        if first in set(Role) - roles and Role.OPERATE not in roles:
            # `submit read` means both roles. Taking `read` as the name would silently drop that role.
            raise ValueError(f"{where}: put a comma between roles, and no role at the beginning of a name")
        yield Token(sha256(text.encode()).digest(), roles, name or f"line {number}")


class Access:
    """Authenticates and authorizes a request before its body is read."""

    def __init__(self, tokens: Iterable[Token], names: Iterable[str]) -> None:
        """Without `tokens`, everybody who can reach the port may do everything; it is on loopback unless
        `--insecure` is given. `names` are additional host names of this server."""
        self._tokens = tuple(tokens)
        self._is_own = lru_cache(maxsize=64)(partial(_is_own, frozenset(name.lower() for name in names)))

    def admit(self, request: Request, role: Role | None) -> str:
        """Return the name of the sender. Raises Unauthenticated, Forbidden. With the role None everybody is
        admitted."""
        headers = request.headers
        if "x-quorumlog-epoch" in headers:
            # This is a call from a coordinator. A transaction that used the API as its participant could
            # bypass the role check, and could start transactions forever.
            raise Forbidden("a transaction may not call a coordinator")
        if role in (Role.SUBMIT, Role.OPERATE) and _is_of_other_site(request):
            # Cross-site request forgery: any web page can make a visitor's browser send requests here, with
            # the rights of this machine or user. The page cannot read the responses, but they take effect.
            raise Forbidden("a page of another site may not change anything here")
        if self._tokens:
            return self._name_of(request, role)
        if not self._is_own(headers.get("host", "")):
            # A page can give its own host name the address 127.0.0.1 (DNS rebinding). The browser then
            # treats this server as the site of the page, which may read all answers. The name in this
            # header reveals that. If tokens are required it does not matter: the page has none.
            raise Forbidden("the Host header has neither an address nor a name that this server was given")
        return request.remote or "this machine"

    def _name_of(self, request: Request, role: Role | None) -> str:
        if role is None:
            return ""
        digest = sha256(_given_token(request.headers.get("authorization", ""))).digest()
        found = None
        for token in self._tokens:  # compare all of them, so that timing reveals nothing
            if compare_digest(token.digest, digest):
                found = token
        if found is None:
            raise Unauthenticated("send a token of this server: `Authorization: Bearer TOKEN`")
        if role not in found.roles and Role.OPERATE not in found.roles:
            raise Forbidden(f"the token of {found.name} lacks the role {role}")
        return found.name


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
