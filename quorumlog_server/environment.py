"""Reads environment variables, and detects common ways in which files and tools mangle them.

A `.env` file with Windows line endings leaves a carriage return at the end of each value. `docker run
--env-file` leaves quotes around it. A compose file passes an unset variable as an empty one. A mistyped name
goes unreported. None of these may silently select a different data directory or cluster.
"""

import os
import re
import unicodedata
from collections.abc import Collection, Iterator, Mapping
from typing import Final

from quorumlog._text.words import unquoted

ENV_PREFIX: Final = "QUORUMLOG_"

_OTHER_VARIABLES: Final = frozenset(
    ENV_PREFIX + name
    for name in (
        "CONFIG_FILE",
        "ENDPOINTS",
        "NEAREST",
        "CACERT",
        "CERT",
        "KEY",
        "USER",
        "PASSWORD",
        "PASSWORD_FILE",
        "COORDINATOR",
        "COORDINATOR_TOKEN",
        "COORDINATOR_PORT",
        "CLUSTER_DIR",
        "CLUSTER_LABELS",
        "CLUSTER_PORT",
        "SIGNING_SECRET",
        "SIGNING_MODE",
        "SIGNING_PATH_PREFIX",
        "STORE",
        "STORE_CACERT",
        "STORE_CERT",
        "STORE_KEY",
        "STORE_USER",
        "STORE_PASSWORD",
        "STORE_PASSWORD_FILE",
    )
)
"""Variables used by other commands and by the library for services."""

_SERVICE_VARIABLE: Final = re.compile(r"_(SERVICE_(HOST|PORT(_\w+)?)|PORT(_\d+_(TCP|UDP|SCTP)(_\w+)?)?)$")
"""Suffixes of the variables that Kubernetes sets for a service called quorumlog-something."""

BYTE_ORDER_MARK: Final = "\ufeff"
"""Some editors write this at the start of a file."""


def read_variable(environ: Mapping[str, str], name: str) -> str | None:
    """Return the value of a variable; None if it is missing or blank."""
    value = environ.get(name)
    return value if value and not value.isspace() else None


def plain_setting(environ: Mapping[str, str], name: str) -> str | None:
    """Return the value of a variable without the quotes, spaces and line ending that an environment file
    leaves around the value. Use it for settings that never contain these on purpose."""
    return unquoted(read_variable(environ, name) or "") or None


def without_etcd_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a member that quorumlog spawns. The user's ETCD_* variables are meant for
    another cluster."""
    return {
        name: value for name, value in environ.items() if not name.lstrip(BYTE_ORDER_MARK).startswith("ETCD_")
    }


def stray_part(text: str) -> str | None:
    """Describe any clearly unintended characters in a name, path or token, or return None."""
    if any(unicodedata.category(character) == "Cc" for character in text):
        return "a control character"
    if text != text.strip():
        return "leading or trailing whitespace"
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        return "quotes around it"
    return None


def unexpanded_directory(setting: str, path: str) -> Iterator[str]:
    """Yield a warning if a data directory's path starts with `~` or `$`.

    Expanding it would hide the data that is already there, and rejecting it would break scripts that always
    start in the same working directory.
    """
    if path.startswith(("~", "$")):
        yield (
            f"{setting} {path!r} begins with {path[0]}, which is not expanded: it means "
            f"{os.path.abspath(path)!r}, so the data will not be found from another working directory. "
            "What to do: use an absolute path. To keep existing data elsewhere, move it there while it is "
            "not in use"
        )


def unknown_variables(environ: Mapping[str, str], settings: Collection[str]) -> Iterator[str]:
    """Yield a warning for each unknown variable with `ENV_PREFIX`. `settings` lists `serve`'s variables."""
    import difflib  # imported late: it takes 5 ms, and only `serve` needs it

    known = _OTHER_VARIABLES.union(settings)
    suffixes = [name.removeprefix(ENV_PREFIX) for name in known]
    for name in sorted(environ):
        plain = name.removeprefix(BYTE_ORDER_MARK).upper()
        if not plain.startswith(ENV_PREFIX) or name in known or _SERVICE_VARIABLE.search(plain):
            continue
        nearest = difflib.get_close_matches(plain.removeprefix(ENV_PREFIX), suffixes, n=1)
        hint = f": did you mean {ENV_PREFIX}{nearest[0]}?" if nearest else ""
        yield f"the environment variable {name!r} is unknown and has no effect{hint}"
