"""Generates and edits member settings and client environment files.

Users may have edited these files, so later edits preserve all unrelated lines. Every edit is idempotent.
deploy/install.sh uses the same paths.
"""

import re
import tomllib
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple
from urllib.parse import SplitResult, urlsplit

from quorumlog_cli.cluster.numbering import FIRST_COORDINATOR_PORT, FIRST_PORT
from quorumlog_cli.hosts.names import Host, parse_ip

_CLIENT_PORT: Final = FIRST_PORT
_PEER_PORT: Final = FIRST_PORT + 1
_COORDINATOR_PORT: Final = FIRST_COORDINATOR_PORT
_METRICS_PORT: Final = FIRST_PORT + 2

_ENDPOINT_PORTS: Final = {"QUORUMLOG_ENDPOINTS": _CLIENT_PORT, "QUORUMLOG_COORDINATOR": _COORDINATOR_PORT}
"""The client variables that list the members."""
_STRING: Final = r""""[^"\n]*"|'[^'\n]*'"""
_VALUE: Final = rf"""{_STRING}|\[(?:{_STRING}|#.*+|[^]"'#])*\]"""
"""A TOML string, or an array of strings."""


class Member(NamedTuple):
    """A host, and the ports at which others reach its member."""

    host: Host
    peer_port: int
    endpoint_ports: Mapping[str, int]
    """By client variable."""

    @classmethod
    def from_settings(cls, host: Host, text: str) -> Member:
        """Read the ports, which the user may have edited. Raises ValueError."""
        settings = tomllib.loads(text)

        def urls(name: str) -> list[SplitResult]:
            value = settings.get(name, "")
            texts = value if isinstance(value, list) else str(value).split(",")
            return [urlsplit(str(each).strip()) for each in texts]

        def port(default: int, *names: str) -> int:
            found = (url.port for name in names for url in urls(name) if url.hostname in addresses)
            return next(filter(None, found), default)

        peer = "initial-advertise-peer-urls"
        addresses = {"::", "0.0.0.0", *(url.hostname for url in urls(peer))}  # noqa: S104 - only compared
        client = port(_CLIENT_PORT, "advertise-client-urls", "listen-client-urls")
        coordinator = port(_COORDINATOR_PORT, "listen-coordinator-urls")
        return cls(
            host, port(_PEER_PORT, peer), dict(zip(_ENDPOINT_PORTS, (client, coordinator), strict=True))
        )

    def endpoint(self, variable: str) -> str:
        return self.host.url(self.endpoint_ports[variable])


def listener(host: Host) -> Host:
    """Return the host with the address at which its member listens."""
    # On the host itself, its name often resolves to a loopback address, which other hosts cannot reach.
    return host if parse_ip(host.address) or host.address == "localhost" else host._replace(address="::")


def initial_cluster(members: Sequence[Member]) -> str:
    lines = "".join(f'    "{host.name}={host.url(port)}",\n' for host, port, _ in members)
    return f"initial-cluster = [\n{lines}]"


def metrics_setting(host: Host) -> str:
    return f"""
# Metrics and health checks, without TLS or a password. This port gives no access to the data.
listen-metrics-urls = "http://{listener(host).url_host}:{_METRICS_PORT}"
"""


def member_settings(host: Host, members: Sequence[Member], cluster_token: str, *, may_found: bool) -> str:
    listen = listener(host)
    return f"""\
# Settings for member {host.name}. `quorumlog manual settings` explains them.

name = "{host.name}"
data-dir = "/var/lib/quorumlog"

# How far back `history` and `undo` reach. The disk must hold everything written in this period.
auto-compaction-retention = "1h"

# Clients of the store need a certificate issued by store-ca.
listen-client-urls = "{listen.url(_CLIENT_PORT)}"
advertise-client-urls = "{host.url(_CLIENT_PORT)}"
cert-file = "/etc/quorumlog/member.crt"
key-file = "/etc/quorumlog/member.key"
trusted-ca-file = "/etc/quorumlog/store-ca.crt"

# Other members need a certificate issued by members-ca.
listen-peer-urls = "{listen.url(_PEER_PORT)}"
initial-advertise-peer-urls = "{host.url(_PEER_PORT)}"
peer-cert-file = "/etc/quorumlog/member.crt"
peer-key-file = "/etc/quorumlog/member.key"
peer-trusted-ca-file = "/etc/quorumlog/members-ca.crt"

# With an empty, lost or damaged disk, the member joins the others by itself.
auto-join = true
initial-cluster-token = "{cluster_token}"
# install.sh installs "existing", so that members that have all lost their data wait for a restore.
initial-cluster-state = "{"new" if may_found else "existing"}"
{initial_cluster(members)}

# Clients of the coordinator need a token. Set the URL to "none" to disable the coordinator.
listen-coordinator-urls = "{listen.url(_COORDINATOR_PORT)}"
coordinator-trusted-ca-file = "none"
coordinator-token-file = "/etc/quorumlog/tokens"
# The services that transactions may call:
# participant-allow = "10.1.0.0/16:8000-8999"
"""


def client_variables(members: Sequence[Member], coordinator_token: str) -> str:
    """Return a shell script that locates its files relative to itself. An empty token overrides any token
    from a previously sourced script."""
    return f"""\
# Tells the commands where the cluster is, and who you are. In bash or zsh, run: source FOLDER/env

export QUORUMLOG_ENDPOINTS='{",".join(member.endpoint("QUORUMLOG_ENDPOINTS") for member in members)}'
export QUORUMLOG_COORDINATOR='{",".join(member.endpoint("QUORUMLOG_COORDINATOR") for member in members)}'
export QUORUMLOG_COORDINATOR_TOKEN='{coordinator_token}'

quorumlog_folder=$(CDPATH='' cd -- "$(dirname -- "${{BASH_SOURCE[0]:-$0}}")" >/dev/null && pwd)
export QUORUMLOG_CACERT="$quorumlog_folder/members-ca.crt"
export QUORUMLOG_CERT="$quorumlog_folder/client.crt"
export QUORUMLOG_KEY="$quorumlog_folder/client.key"
unset quorumlog_folder
"""


def first_start(configured_us: int, bump_revision: int | None = None) -> bytes:
    """Return the file with which install.sh forms the cluster once, or with `bump_revision` restores it."""
    return f"{configured_us}{'' if bump_revision is None else f' {bump_revision}'}\n".encode()


def enable_metrics(text: str, host: Host) -> str:
    """Enable the metrics port, unless the settings already configure it. Raises ValueError."""
    return text if "listen-metrics-urls" in tomllib.loads(text) else text + metrics_setting(host)


def readdress_settings(text: str, old: Host, new: Host, members: Sequence[Member]) -> str:
    """Return settings that never form a new cluster, even on an empty disk. Raises ValueError."""
    text = _replace_host(text, _setting_pattern("listen-[a-z]+-urls"), old, listener(new))
    text = _replace_host(text, _setting_pattern("(?:initial-)?advertise-[a-z]+-urls"), old, new)
    text = re.sub(_setting_pattern("initial-cluster"), initial_cluster(members), text)
    text = re.sub(_setting_pattern("initial-cluster-state"), 'initial-cluster-state = "existing"', text)
    settings = tomllib.loads(text)
    if f"//{new.url_host}:" not in str(settings.get("initial-advertise-peer-urls")):
        raise ValueError(f"set initial-advertise-peer-urls to {new.address}, since it lacks {old.address}")
    if "initial-cluster-state" not in settings:
        raise ValueError('add initial-cluster-state = "existing"')
    return text


def readdress_peer(text: str, old: Host, new: Host) -> str:
    return _replace_host(text, _setting_pattern("initial-cluster"), old, new)


def readdress_endpoints(text: str, old: Host, new: Host) -> str:
    return _replace_host(text, rf"(?m)^export (?:{'|'.join(_ENDPOINT_PORTS)})=.*", old, new)


def update_endpoints(
    text: str, before: Sequence[Host], after: Sequence[Member], added: Sequence[Member]
) -> str:
    """Move the endpoints of the hosts `before` to where those are `after`, remove the other hosts, and add
    those of `added` that are missing. Ports are kept, and so is a list without a member, such as a load
    balancer's URL."""
    names = {host.url_host: host.name for host in before}
    members = {member.host.name: member for member in after}

    def update(line: re.Match[str]) -> str:
        variable, urls, has_members = line[1], [], False
        for url in map(str.strip, line[3].split(",")):
            start, _, port = url.rpartition(":")
            if (name := names.get(start.removeprefix("https://"))) is None:
                urls.append(url)
            elif (member := members.get(name)) is None:
                has_members = True
            else:
                urls.append(moved := f"https://{member.host.url_host}:{port}")
                is_usual = moved in (member.endpoint(variable), member.host.url(_ENDPOINT_PORTS[variable]))
                has_members |= is_usual
        for member in added if has_members else ():
            if not any(f"//{member.host.url_host}:" in url for url in urls):
                urls.append(member.endpoint(variable))
        if urls == [*map(str.strip, line[3].split(","))]:
            return line[0]
        return f"export {variable}={line[2]}{','.join(dict.fromkeys(urls))}{line[2]}"

    return re.sub(rf"""(?m)^export ({"|".join(_ENDPOINT_PORTS)})=(['"])(.*?)\2""", update, text)


def _setting_pattern(name: str) -> str:
    return rf"(?m)^[ \t]*{name}[ \t]*=[ \t]*(?:{_VALUE})"


def _replace_host(text: str, pattern: str, old: Host, new: Host) -> str:
    """Replace the host in URLs wherever `pattern` matches."""
    return re.sub(pattern, lambda match: match[0].replace(f"//{old.url_host}:", f"//{new.url_host}:"), text)
