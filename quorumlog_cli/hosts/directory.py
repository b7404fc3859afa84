"""The directory with the folders of a cluster. Only its owner can read anything in it.

    ca/             the CAs with their keys, and cluster.json: the founding hosts, and the tokens
    hosts/NAME/     what a host needs: its certificate and key, settings, the unit, and install.sh
    clients/NAME/   what a client needs: its certificate and key, and its variables

Members and clients have different CAs, so that a client cannot pose as a member. The hosts of the first run
found the cluster. Later ones can only join it.

A folder is written once, and then belongs to the user. Only a renewal changes it: that replaces the
certificate and keeps the key, so the two match at every moment.

A run first computes all changes, so bad input changes nothing. Then it writes each folder or certificate as
`.partial`, syncs it, and renames it, beginning with ca/. So after a crash each is complete or as it was
before, and the same command does the rest. A lock keeps two runs apart.
"""

from __future__ import annotations

import fcntl
import json
import os
import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from itertools import combinations
from pathlib import Path
from typing import Final, Literal, NamedTuple

from quorumlog_cli.hosts.certificates import Authority, KeyPair
from quorumlog_cli.hosts.contents import client_variables, member_settings
from quorumlog_cli.hosts.names import Host
from raft import sync_file, sync_path

ADMIN: Final = "admin"
"""The client that every cluster gets. It alone has the operator's token for the coordinator."""

_PARTIAL: Final = ".partial"
_MEMBER_CERTIFICATE: Final = "member.crt"
_CLIENT_CERTIFICATE: Final = "client.crt"


class DirectoryError(Exception):
    """The request contradicts itself or the directory, or a file is damaged. Nothing was changed."""


class Change(NamedTuple):
    """What a run does with one folder."""

    folder: Path
    state: Literal["created", "renewed", "unchanged"]
    expires: datetime
    files: Mapping[str, bytes]


class _Cluster(NamedTuple):
    """The content of ca/."""

    founders: Sequence[Host]
    cluster_token: str
    operator_token: str
    members_ca: Authority
    store_ca: Authority

    @classmethod
    def create(cls, founders: Sequence[Host]) -> _Cluster:
        token = f"quorumlog-{secrets.token_hex(8)}"
        authorities = (Authority.create(f"{token} {name}") for name in ("members-ca", "store-ca"))
        return cls(founders, token, secrets.token_hex(16), *authorities)

    @classmethod
    def read(cls, folder: Path) -> _Cluster:
        def authority(name: str) -> Authority:
            with _blaming(folder / f"{name}.*"):
                pair = KeyPair((folder / f"{name}.crt").read_bytes(), (folder / f"{name}.key").read_bytes())
                return Authority.load(pair)

        try:
            record = json.loads((folder / "cluster.json").read_bytes())
            founders = [Host.parse(each) for each in record["founders"]]
            cluster_token, operator_token = record["cluster_token"], record["operator_token"]
        except (ValueError, KeyError, TypeError, AttributeError):
            raise DirectoryError(f"{folder / 'cluster.json'} is damaged") from None
        return cls(founders, cluster_token, operator_token, authority("members-ca"), authority("store-ca"))

    def files(self) -> dict[str, bytes]:
        record = {
            "founders": list(map(str, self.founders)),
            "cluster_token": self.cluster_token,
            "operator_token": self.operator_token,
        }
        return {
            "cluster.json": f"{json.dumps(record, indent=2)}\n".encode(),
            **_pair_files("members-ca", self.members_ca.pem),
            **_pair_files("store-ca", self.store_ca.pem),
        }


def configure(
    directory: Path, hosts: Sequence[Host], clients: Sequence[str], host_files: Mapping[str, bytes]
) -> list[Change]:
    """Write the folders that are missing. Each host also gets `host_files`. Raises DirectoryError and
    OSError."""
    _check_distinct(hosts)
    if hosts:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _locked(directory):
        changes = []
        if hosts and not (directory / "ca").exists():
            if set(os.listdir(directory)) - {_PARTIAL, "lost+found"}:
                raise DirectoryError(f"{directory} is not empty, and has no folder ca: choose another --dir")
            cluster = _Cluster.create(hosts)
            expires = cluster.members_ca.expiry_of(cluster.members_ca.pem.certificate)
            changes.append(Change(directory / "ca", "created", expires, cluster.files()))
        else:
            cluster = _read_cluster(directory)
        members = _members(directory, cluster, hosts)
        with _blaming(directory / "ca"):
            changes += [_host(directory, cluster, host, members, host_files) for host in hosts]
            changes += [
                _client(directory, cluster, name, members) for name in dict.fromkeys([ADMIN, *clients])
            ]
        _write(directory, changes)
        return changes


def renew(directory: Path, hosts: Sequence[str], clients: Sequence[str]) -> list[Change]:
    """Replace the certificates of these hosts and clients, or of all if none is named. A host is given as
    NAME, HOST or NAME=HOST. Raises DirectoryError and OSError."""
    with _locked(directory):
        cluster = _read_cluster(directory)
        known = _hosts_with_folder(directory, cluster)
        if hosts or clients:
            names = [_find(text, known).name for text in hosts]
        else:
            names, clients = [host.name for host in known], _names(directory / "clients")
        changes = [_renewal(directory / "hosts" / n, _MEMBER_CERTIFICATE, cluster.members_ca) for n in names]
        changes += [
            _renewal(directory / "clients" / n, _CLIENT_CERTIFICATE, cluster.store_ca) for n in clients
        ]
        _write(directory, changes)
        return changes


# Computing the changes


def _read_cluster(directory: Path) -> _Cluster:
    if not (directory / "ca").exists():
        raise _no_cluster(directory)
    return _Cluster.read(directory / "ca")


def _no_cluster(directory: Path) -> DirectoryError:
    return DirectoryError(f"there is no cluster in {directory}: name its directory with --dir")


def _names(parent: Path) -> list[str]:
    return sorted(folder.name for folder in parent.glob("[!.]*") if folder.is_dir())


def _check_distinct(hosts: Sequence[Host]) -> None:
    for one, other in combinations(hosts, 2):
        if one.collides_with(other):
            raise DirectoryError(f"the hosts {one} and {other} have the same name or address")


def _find(text: str, known: Sequence[Host]) -> Host:
    with suppress(ValueError):
        given = Host.parse(text)
        for host in known:
            if host == given or ("=" not in text and host.address == given.address):
                return host
    for host in known:
        if host.name == text:
            return host
    raise DirectoryError(f"there is no host {text!r} to renew; these exist: {' '.join(map(str, known))}")


def _hosts_with_folder(directory: Path, cluster: _Cluster) -> list[Host]:
    hosts = []
    for name in _names(directory / "hosts"):
        with _blaming(path := directory / "hosts" / name / _MEMBER_CERTIFICATE):
            hosts.append(cluster.members_ca.host_of(path.read_bytes()))
    return hosts


def _members(directory: Path, cluster: _Cluster, new: Sequence[Host]) -> list[Host]:
    """Return all hosts. A founder counts even without a folder, unless another host has taken its place."""
    hosts = list(dict.fromkeys([*_hosts_with_folder(directory, cluster), *new]))
    _check_distinct(hosts)
    return [*hosts, *(each for each in cluster.founders if not any(map(each.collides_with, hosts)))]


def _host(
    directory: Path, cluster: _Cluster, host: Host, members: Sequence[Host], host_files: Mapping[str, bytes]
) -> Change:
    folder = directory / "hosts" / host.name
    if folder.exists():
        return _unchanged(folder, _MEMBER_CERTIFICATE, cluster.members_ca)
    is_founder = host in cluster.founders
    listed = cluster.founders if is_founder else members
    pair = cluster.members_ca.issue_for_member(host)
    files = {
        **_pair_files("member", pair),
        "members-ca.crt": cluster.members_ca.pem.certificate,
        "store-ca.crt": cluster.store_ca.pem.certificate,
        "tokens": f"{cluster.operator_token} operate {ADMIN}\n".encode(),
        "quorumlog.toml": member_settings(
            host, listed, cluster.cluster_token, is_founder=is_founder
        ).encode(),
        **host_files,
    }
    return Change(folder, "created", cluster.members_ca.expiry_of(pair.certificate), files)


def _client(directory: Path, cluster: _Cluster, name: str, members: Sequence[Host]) -> Change:
    folder = directory / "clients" / name
    if folder.exists():
        return _unchanged(folder, _CLIENT_CERTIFICATE, cluster.store_ca)
    pair = cluster.store_ca.issue_for_client(name)
    files = {
        **_pair_files("client", pair),
        "members-ca.crt": cluster.members_ca.pem.certificate,
        "env": client_variables(members, cluster.operator_token if name == ADMIN else "").encode(),
    }
    return Change(folder, "created", cluster.store_ca.expiry_of(pair.certificate), files)


def _unchanged(folder: Path, file: str, authority: Authority) -> Change:
    with _blaming(folder / file):
        return Change(folder, "unchanged", authority.expiry_of((folder / file).read_bytes()), {})


def _renewal(folder: Path, file: str, authority: Authority) -> Change:
    if not folder.exists():
        raise DirectoryError(f"there is no {folder} to renew")
    with _blaming(folder / file):
        certificate = authority.renew((folder / file).read_bytes())
    return Change(folder, "renewed", authority.expiry_of(certificate), {file: certificate})


def _pair_files(name: str, pair: KeyPair) -> dict[str, bytes]:
    return {f"{name}.crt": pair.certificate, f"{name}.key": pair.key}


@contextmanager
def _blaming(path: Path) -> Iterator[None]:
    """Turn a ValueError into a DirectoryError that names the file."""
    try:
        yield
    except ValueError as error:
        raise DirectoryError(f"{path}: {error}") from None


# Writing them


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        raise _no_cluster(directory) from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _write(directory: Path, changes: Sequence[Change]) -> None:
    partial = directory / _PARTIAL
    shutil.rmtree(partial, ignore_errors=True)
    try:
        for change in changes:
            if change.files:
                _write_folder(partial, change.files)
                _move(partial, change)
                sync_path(directory)
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _write_folder(folder: Path, files: Mapping[str, bytes]) -> None:
    folder.mkdir(mode=0o700)
    for name, content in files.items():
        mode = 0o700 if name.endswith(".sh") else 0o600
        with open(os.open(folder / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno())
    sync_path(folder)


def _move(partial: Path, change: Change) -> None:
    if change.state == "created":
        change.folder.parent.mkdir(mode=0o700, exist_ok=True)
        partial.rename(change.folder)
        sync_path(change.folder.parent)
    else:
        [certificate] = change.files
        (partial / certificate).replace(change.folder / certificate)
        sync_path(change.folder)
        partial.rmdir()
