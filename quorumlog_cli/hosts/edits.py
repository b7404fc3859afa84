"""Changes to the files of contents.py. Users may have edited those, so each change keeps all other lines.
Each is idempotent."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from typing import Final

from quorumlog_cli.hosts.contents import ENDPOINT_PORTS, initial_cluster, listener, metrics_setting
from quorumlog_cli.hosts.names import Host

_STRING: Final = r""""[^"\n]*"|'[^'\n]*'"""
_VALUE: Final = rf"""{_STRING}|\[(?:{_STRING}|#.*+|[^]"'#])*\]"""
"""A string of TOML, or an array of strings."""


def settings_with_metrics(text: str, host: Host) -> str:
    """Open the port for metrics, unless the settings have decided on one. Raises ValueError."""
    return text if "listen-metrics-urls" in tomllib.loads(text) else text + metrics_setting(host)


def settings_of_moved_host(text: str, old: Host, new: Host, members: Sequence[Host]) -> str:
    """Return settings with which the member founds no cluster, even on an empty disk. Raises ValueError."""
    text = _moved(text, _setting("listen-[a-z]+-urls"), old, listener(new))
    text = _moved(text, _setting("(?:initial-)?advertise-[a-z]+-urls"), old, new)
    text = re.sub(_setting("initial-cluster"), initial_cluster(members), text)
    text = re.sub(_setting("initial-cluster-state"), 'initial-cluster-state = "existing"', text)
    settings = tomllib.loads(text)
    if f"//{new.url_host}:" not in str(settings.get("initial-advertise-peer-urls")):
        raise ValueError(f"set initial-advertise-peer-urls to {new.address}, since it lacks {old.address}")
    if "initial-cluster-state" not in settings:
        raise ValueError('add initial-cluster-state = "existing"')
    return text


def settings_with_moved_peer(text: str, old: Host, new: Host) -> str:
    return _moved(text, _setting("initial-cluster"), old, new)


def variables_with_moved_host(text: str, old: Host, new: Host) -> str:
    return _moved(text, rf"(?m)^export (?:{'|'.join(ENDPOINT_PORTS)})=.*", old, new)


def variables_with_hosts(text: str, added: Sequence[Host], members: Sequence[Host]) -> str:
    """Add hosts to the endpoints. A list that names no member, but a load balancer for example, stays."""

    def extended(line: re.Match[str]) -> str:
        port, urls = ENDPOINT_PORTS[line[1]], line[2].split(",")
        if any(each.url(port) in urls for each in members):
            urls += [each.url(port) for each in added if each.url(port) not in urls]
        return f"export {line[1]}='{','.join(urls)}'"

    return re.sub(rf"(?m)^export ({'|'.join(ENDPOINT_PORTS)})='([^']*)'", extended, text)


def _setting(name: str) -> str:
    return rf"(?m)^[ \t]*{name}[ \t]*=[ \t]*(?:{_VALUE})"


def _moved(text: str, pattern: str, old: Host, new: Host) -> str:
    """Replace the host of URLs wherever `pattern` matches."""
    return re.sub(pattern, lambda found: found[0].replace(f"//{old.url_host}:", f"//{new.url_host}:"), text)
