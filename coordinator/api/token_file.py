"""Reads the token file, which has a line for each token:

    TOKEN ROLE[,ROLE...][,service=SERVICE[,join=SERVICE...][,unowned]] [NAME]

The binding to a service stands among the roles, where a misspelling is an error. In the name it would be
ignored, and the token would grant too much.
"""

from __future__ import annotations

import logging
import re
import stat
from collections.abc import Iterable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from coordinator.api.access import Role, Token
from coordinator.scope import SERVICE_CHARACTERS_MAX, Scope
from quorumlog._text.files import decoded
from quorumlog._text.words import unquoted

logger = logging.getLogger(__name__)

TOKEN_CHARACTERS_MIN: Final = 16
"""Shorter tokens can be guessed."""

_RIGHTS: Final = re.compile(r"(?P<rights>[^\s,]+(\s*,\s*[^\s,]+)*)(\s+(?P<name>.*))?")
_BINDING: Final = re.compile(r"\bservice\s*=", re.IGNORECASE)
_USAGE: Final = f"after the token come its roles: {', '.join(Role)}; then optionally service=SERVICE"


def read_tokens(path: Path) -> list[Token]:
    """Return the tokens in a file, of which there is at least one. Raises ValueError, OSError."""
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
        raise ValueError(f"{path} has a token twice")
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
        raise ValueError(f"a token has at least {TOKEN_CHARACTERS_MIN} characters")
    found = _RIGHTS.fullmatch(rest)
    if found is None:
        raise ValueError(_USAGE)
    roles, scope = _parse_rights(word.strip(" \t\"'") for word in found["rights"].split(","))
    name = unquoted(found["name"] or "")
    if name.partition(" ")[0].lower() in set(Role) - roles and Role.OPERATE not in roles:
        # `submit read` means both roles. Taking `read` as the name would silently drop that role.
        raise ValueError("put a comma between roles, and no role at the beginning of a name")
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
    own, joins = services["service"], services["join"]
    if not roles:
        raise ValueError(_USAGE)
    if len(own) > 1:
        raise ValueError("a token can be bound to only one service")
    if not own and (joins or reaches_unowned):
        raise ValueError("join and unowned need service=SERVICE")
    return frozenset(roles), Scope("".join(own), frozenset(joins), reaches_unowned)


def _service_name(text: str) -> str:
    """A space or a comma in the name is percent-encoded."""
    name = unquote(text.strip("\"'"))
    if not 0 < len(name) <= SERVICE_CHARACTERS_MAX or not name.isprintable():
        raise ValueError(f"the name of a service has 1 to {SERVICE_CHARACTERS_MAX} printable characters")
    return name
