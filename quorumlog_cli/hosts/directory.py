"""The configuration directory of a cluster. Only its owner can read anything in it.

    ca/             the CAs with their keys, and cluster.json: the initial members, tokens and options
    hosts/NAME/     a host's certificate and key, settings, the unit, and install.sh. Until that has run,
                    also first-start, and for a restore the backup
    clients/NAME/   a client's certificate, key and variables. The folder of the
                    archiver also has its unit, and install.sh
    former-hosts/   the folders of hosts that a restore has left out

Members and clients have different CAs, so that a client cannot pose as a member. The hosts of the first run
form the cluster; later hosts can only join it.

Users may edit a folder after it is created, so later runs change only the relevant lines (see contents.py).
Renewing a certificate keeps its private key, so the two files always match.

A run computes all changes before it writes any, so bad input changes nothing. Each new folder or changed file
is staged in `.partial`, synced and renamed into place, beginning with ca/. After a crash, each is therefore
either complete or unchanged, and repeating the command finishes the job. A host's certificate is the record
of its address, so `move` replaces the certificate last. A lock serializes concurrent runs.
"""

import fcntl
import json
import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from itertools import combinations, product
from pathlib import Path
from typing import Final, Literal, NamedTuple

from quorumlog_cli.hosts import contents
from quorumlog_cli.hosts.certificates import Authority, KeyPair
from quorumlog_cli.hosts.names import Host, normalize_address
from raft import sync_file, sync_path

ADMIN: Final = "admin"
"""The client that every cluster gets. It alone has the operator's token for the coordinator."""
ARCHIVE_HOST: Final = "archive-host"
"""The other default client, for the continuous backup. Its certificate is for the root user."""

_PARTIAL: Final = ".partial"
_MEMBER_CERTIFICATE: Final = "member.crt"
_CLIENT_CERTIFICATE: Final = "client.crt"
_SETTINGS: Final = "quorumlog.toml"
_SCRIPT: Final = "install.sh"
_FIRST_START: Final = "first-start"
_BACKUP: Final = "backup.snap"
_MEMBER_FILES: Final = ("quorumlog.service", _SCRIPT)
_ARCHIVER_FILES: Final = ("quorumlog-archive.service", _SCRIPT)
HOST_FILES: Final = (*_MEMBER_FILES, *_ARCHIVER_FILES)
"""The files that are copied from deploy/ into the folders."""


class DirectoryError(Exception):
    """The request contradicts itself or the directory, or a file is damaged. Nothing was changed."""


class Change(NamedTuple):
    """A run's changes to one folder."""

    folder: Path
    state: Literal["created", "updated", "renewed", "unchanged"]
    expires: datetime
    files: Mapping[str, bytes | Path]
    """The files to write, in order. A path is copied."""


class _Cluster(NamedTuple):
    """The content of ca/."""

    initial_members: Sequence[Host]
    cluster_token: str
    operator_token: str
    members_ca: Authority
    store_ca: Authority
    load_balancers: tuple[str, ...] = ()
    has_metrics: bool = False
    created_us: int = 0
    """The Unix time of the first run, which lets the initial members form the cluster; 0 after a restore."""

    @classmethod
    def create(cls, initial_members: Sequence[Host]) -> _Cluster:
        token = f"quorumlog-{secrets.token_hex(8)}"
        members_ca, store_ca = (Authority.create(f"{token} {name}") for name in ("members-ca", "store-ca"))
        return cls(initial_members, token, secrets.token_hex(16), members_ca, store_ca, created_us=_now_us())

    @classmethod
    def read(cls, folder: Path) -> _Cluster:
        def authority(name: str) -> Authority:
            with _reporting_path(folder / f"{name}.*"):
                pair = KeyPair((folder / f"{name}.crt").read_bytes(), (folder / f"{name}.key").read_bytes())
                return Authority.load(pair)

        try:
            record = json.loads((folder / "cluster.json").read_bytes())
            initial = [Host.parse(text) for text in record["founders"]]
            cluster_token, operator_token = record["cluster_token"], record["operator_token"]
            options = (
                tuple(map(normalize_address, record.get("load_balancers", []))),
                bool(record.get("metrics")),
                int(record.get("created_us", 0)),
            )
        except ValueError, KeyError, TypeError, AttributeError:
            raise DirectoryError(f"{folder / 'cluster.json'} is damaged") from None
        return cls(
            initial, cluster_token, operator_token, authority("members-ca"), authority("store-ca"), *options
        )

    def with_options(self, load_balancers: Sequence[str], has_metrics: bool) -> _Cluster:
        return self._replace(
            load_balancers=tuple(dict.fromkeys([*self.load_balancers, *load_balancers])),
            has_metrics=self.has_metrics or has_metrics,
        )

    def addresses(self, host: Host) -> list[str]:
        """Return the addresses that this host's certificate must list."""
        return list(dict.fromkeys([host.address, *self.load_balancers]))

    def files(self) -> dict[str, bytes]:
        record = {
            "founders": list(map(str, self.initial_members)),
            "cluster_token": self.cluster_token,
            "operator_token": self.operator_token,
            "load_balancers": self.load_balancers,
            "metrics": self.has_metrics,
            "created_us": self.created_us,
        }
        return {
            "cluster.json": f"{json.dumps(record, indent=2)}\n".encode(),
            **_pair_files("members-ca", self.members_ca.pem),
            **_pair_files("store-ca", self.store_ca.pem),
        }


def configure(
    directory: Path,
    hosts: Sequence[Host],
    clients: Sequence[str],
    host_files: Mapping[str, bytes],
    *,
    load_balancers: Sequence[str] = (),
    has_metrics: bool = False,
) -> list[Change]:
    """Write the folders that are missing, and add the hosts to the endpoints of all clients. `host_files` has
    the content of HOST_FILES. The options apply to all hosts, present and future. Raises DirectoryError and
    OSError."""
    _check_distinct(hosts)
    if hosts:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _locked(directory):
        cluster, changes = _load_or_create_cluster(directory, hosts, load_balancers, has_metrics)
        present = _existing_hosts(directory, cluster)
        members = _members(cluster, present, hosts)
        admin = directory / "clients" / ADMIN
        is_first_run = not admin.exists()
        if not is_first_run:
            cluster = cluster._replace(created_us=0)
        with _reporting_path(directory / "ca"):
            for host in dict.fromkeys([*present, *hosts] if load_balancers or has_metrics else hosts):
                if host in present:
                    edit = partial(contents.enable_metrics, host=host) if has_metrics else None
                    changes.append(_plan_host_update(directory, cluster, host, edit, host_files))
                else:
                    changes.append(_plan_new_host(directory, cluster, host, members, host_files))
            added = [host for host in hosts if host not in present]
            updated = _plan_endpoints(directory, cluster, members, members, added) if added else {}
            for name in dict.fromkeys([ADMIN, ARCHIVE_HOST, *clients, *updated]):
                changes.append(
                    updated.get(name) or _plan_client(directory, cluster, name, members, host_files)
                )
        # Write the hosts last: once a host has a folder, a rerun no longer adds it to the clients' endpoints.
        # The first run, whose clients get all hosts anyway, ends with the folder that marks it as finished.
        last = admin if is_first_run else directory / "hosts"
        _write(directory, sorted(changes, key=lambda change: change.folder.is_relative_to(last)))
        return changes


def restore(
    directory: Path,
    hosts: Sequence[Host],
    clients: Sequence[str],
    host_files: Mapping[str, bytes],
    backup: Path,
    bump_revision: int,
    *,
    load_balancers: Sequence[str] = (),
    has_metrics: bool = False,
) -> tuple[list[Host], list[Change]]:
    """Write folders whose install.sh restores `backup`. Return the new cluster's members, and the changes.
    Raises DirectoryError and OSError."""
    _check_distinct(hosts)
    if hosts:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _locked(directory):
        cluster, ca_changes = _load_or_create_cluster(directory, hosts, load_balancers, has_metrics)
        present = {host.name: host for host in _existing_hosts(directory, cluster)}
        former = [*cluster.initial_members, *present.values()]
        members = _restored_members([*present.values()] or cluster.initial_members, hosts)
        cluster = cluster._replace(initial_members=members, created_us=0)
        is_new = any(change.state == "created" for change in ca_changes)
        changes = [_plan_authorities(directory, cluster, is_new=is_new)]
        with _reporting_path(directory / "ca"):
            updated = _plan_endpoints(directory, cluster, former, members, members)
            for name in dict.fromkeys([ADMIN, ARCHIVE_HOST, *clients, *updated]):
                changes.append(
                    updated.get(name) or _plan_client(directory, cluster, name, members, host_files)
                )
            first_start = contents.first_start(_now_us(), bump_revision)
            once: dict[str, bytes | Path] = {_BACKUP: backup, _FIRST_START: first_start}
            for host in members:
                change = _plan_restored_host(directory, cluster, host, present.get(host.name), host_files)
                changes.append(change._replace(files={**change.files, **once}))
        for name in present.keys() - {host.name for host in members}:
            (retired := directory / "former-hosts").mkdir(mode=0o700, exist_ok=True)
            (directory / "hosts" / name).rename(retired / f"{name}-{_now_us()}")
        _write(directory, changes)
        return members, changes


def move(directory: Path, new: Host, host_files: Mapping[str, bytes]) -> list[Change]:
    """Change the named host's address in all folders. Raises DirectoryError and OSError."""
    with _locked(directory):
        cluster = _read_cluster(directory)
        present = _existing_hosts(directory, cluster)
        others = [host for host in present if host.name != new.name]
        old = next((host for host in present if host.name == new.name), None)
        if old is None:
            raise _no_host_error(new.name, "move", present)
        if old == new:
            return [_plan_host_update(directory, cluster, new, None, host_files)]
        members = _members(cluster, others, [new])
        edit = partial(contents.readdress_endpoints, old=old, new=new)
        changes = list(_plan_client_updates(directory, cluster, edit).values())
        edit = partial(contents.readdress_peer, old=old, new=new)
        changes += [_plan_host_update(directory, cluster, host, edit, host_files) for host in others]
        edit = partial(contents.readdress_settings, old=old, new=new, members=with_ports(directory, members))
        changes.append(_plan_host_update(directory, cluster, new, edit, host_files))
        _write(directory, changes)
        return changes


def renew(
    directory: Path, hosts: Sequence[str], clients: Sequence[str], host_files: Mapping[str, bytes]
) -> list[Change]:
    """Replace the certificates of these hosts and clients, or of all if none is named. A host is given as
    NAME, HOST or NAME=HOST. Raises DirectoryError and OSError."""
    with _locked(directory):
        cluster = _read_cluster(directory)
        existing = _existing_hosts(directory, cluster)
        if hosts or clients:
            chosen = [_find_host(text, existing) for text in hosts]
        else:
            chosen, clients = existing, _folder_names(directory / "clients")
        changes = []
        for host in chosen:
            folder = directory / "hosts" / host.name
            change = _plan_renewal(folder, _MEMBER_CERTIFICATE, cluster.members_ca, cluster.addresses(host))
            if not cluster.created_us:  # the folder's script may be one that founds the cluster again
                change = change._replace(files={_SCRIPT: host_files[_SCRIPT], **change.files})
            changes.append(change)
        changes += [
            _plan_renewal(directory / "clients" / n, _CLIENT_CERTIFICATE, cluster.store_ca) for n in clients
        ]
        _write(directory, changes)
        return changes


# Computing the changes


def withdraw_restore(directory: Path) -> bool:
    """Remove the backup from all hosts' folders, so that installing them restores nothing. Return whether
    there was one. Raises OSError."""
    with _locked(directory):
        backups = [*directory.glob(f"hosts/*/{_BACKUP}")]
        for backup in backups:
            backup.with_name(_FIRST_START).unlink(missing_ok=True)
            backup.unlink()
            sync_path(backup.parent)
        return bool(backups)


def _load_or_create_cluster(
    directory: Path, initial_members: Sequence[Host], load_balancers: Sequence[str], has_metrics: bool
) -> tuple[_Cluster, list[Change]]:
    """Return the new or existing cluster with these options, and the change to ca/ if there is one."""
    folder = directory / "ca"
    is_new = bool(initial_members) and not folder.exists()
    if is_new and set(os.listdir(directory)) - {_PARTIAL, "lost+found"}:
        raise DirectoryError(f"{directory} is not empty, and has no ca folder: choose another --dir")
    before = _Cluster.create(initial_members) if is_new else _read_cluster(directory)
    cluster = before.with_options(load_balancers, has_metrics)
    if cluster == before and not is_new:
        return cluster, []
    return cluster, [_plan_authorities(directory, cluster, is_new=is_new)]


def _plan_authorities(directory: Path, cluster: _Cluster, *, is_new: bool) -> Change:
    expires, files = cluster.members_ca.get_expiry(cluster.members_ca.pem.certificate), cluster.files()
    if is_new:
        return Change(directory / "ca", "created", expires, files)
    return Change(directory / "ca", "updated", expires, {"cluster.json": files["cluster.json"]})


def _now_us() -> int:
    return time.time_ns() // 1000


def _read_cluster(directory: Path) -> _Cluster:
    if not (directory / "ca").exists():
        raise _no_cluster_error(directory)
    return _Cluster.read(directory / "ca")


def _no_cluster_error(directory: Path) -> DirectoryError:
    return DirectoryError(f"there is no cluster in {directory}: pass its directory with --dir")


def _folder_names(parent: Path) -> list[str]:
    return sorted(folder.name for folder in parent.glob("[!.]*") if folder.is_dir())


def _check_distinct(hosts: Sequence[Host]) -> None:
    for first, second in combinations(hosts, 2):
        if first.collides_with(second):
            raise DirectoryError(f"the hosts {first} and {second} have the same name or address")


def _find_host(text: str, existing: Sequence[Host]) -> Host:
    with suppress(ValueError):
        parsed = Host.parse(text)
        for host in existing:
            if host == parsed or ("=" not in text and host.address == parsed.address):
                return host
    for host in existing:
        if host.name == text:
            return host
    raise _no_host_error(text, "renew", existing)


def _no_host_error(text: str, verb: str, existing: Sequence[Host]) -> DirectoryError:
    return DirectoryError(f"there is no host {text!r} to {verb}; known hosts: {' '.join(map(str, existing))}")


def _existing_hosts(directory: Path, cluster: _Cluster) -> list[Host]:
    hosts = []
    for name in _folder_names(directory / "hosts"):
        with _reporting_path(path := directory / "hosts" / name / _MEMBER_CERTIFICATE):
            hosts.append(cluster.members_ca.get_host(path.read_bytes()))
    return hosts


def _members(cluster: _Cluster, present: Sequence[Host], new: Sequence[Host]) -> list[Host]:
    """Return all hosts. An initial member counts even without a folder, unless a host has replaced it."""
    for old, host in product(present, new):
        if old.name == host.name and old != host:
            raise DirectoryError(
                f"{old.name} has the address {old.address}. If it has moved, or another machine replaces it, "
                f"use `--move {host}`: see `quorumlog manual deployment`"
            )
    hosts = list(dict.fromkeys([*present, *new]))
    _check_distinct(hosts)
    return [*hosts, *(host for host in cluster.initial_members if not any(map(host.collides_with, hosts)))]


def with_ports(directory: Path, hosts: Sequence[Host]) -> list[contents.Member]:
    """Return the hosts with the ports in their settings. One without a folder has the default ports."""
    members = []
    for host in hosts:
        with _reporting_path(path := directory / "hosts" / host.name / _SETTINGS):
            text = path.read_text("utf-8-sig", "replace") if path.exists() else ""
            members.append(contents.Member.from_settings(host, text))
    return members


def _restored_members(known: Sequence[Host], named: Sequence[Host]) -> list[Host]:
    """Return the members of a restored cluster. Known names only get new addresses, and the other hosts stay.
    With a new name, the named hosts are all members."""
    by_name = {host.name: host for host in known}
    if all(host.name in by_name for host in named):
        members = [*(by_name | {host.name: host for host in named}).values()]
        _check_distinct(members)
        return members
    if len(named) < len(known):
        raise DirectoryError(
            f"with a new name, list all hosts of the cluster, which had {' '.join(map(str, known))}. "
            "For a smaller cluster, first delete the folders of the hosts that it loses"
        )
    return [*named]


def _plan_restored_host(
    directory: Path, cluster: _Cluster, host: Host, old: Host | None, host_files: Mapping[str, bytes]
) -> Change:
    """Give a host the restored cluster's members, and a certificate that has not expired meanwhile."""
    if old is None:
        return _plan_new_host(directory, cluster, host, cluster.initial_members, host_files)

    members = with_ports(directory, cluster.initial_members)

    def edit(text: str) -> str:
        text = contents.readdress_settings(text, old, host, members)
        return contents.enable_metrics(text, host) if cluster.has_metrics else text

    folder = directory / "hosts" / host.name
    change = _plan_renewal(folder, _MEMBER_CERTIFICATE, cluster.members_ca, cluster.addresses(host))
    edited = {_SETTINGS: settings} if (settings := _apply_edit(folder / _SETTINGS, edit)) else {}
    return change._replace(state="updated", files={_SCRIPT: host_files[_SCRIPT], **edited, **change.files})


def _plan_new_host(
    directory: Path, cluster: _Cluster, host: Host, members: Sequence[Host], host_files: Mapping[str, bytes]
) -> Change:
    folder = directory / "hosts" / host.name
    if folder.exists():
        raise DirectoryError(f"{folder} has no certificate for {host}: move it away")
    is_initial = host in cluster.initial_members
    listed = with_ports(directory, cluster.initial_members if is_initial else members)
    pair = cluster.members_ca.issue_for_member(host.name, cluster.addresses(host))
    may_found = is_initial and bool(cluster.created_us)
    settings = contents.member_settings(host, listed, cluster.cluster_token, may_found=may_found)
    if cluster.has_metrics:
        settings += contents.metrics_setting(host)
    files = {
        **_pair_files("member", pair),
        "members-ca.crt": cluster.members_ca.pem.certificate,
        "store-ca.crt": cluster.store_ca.pem.certificate,
        "tokens": f"{cluster.operator_token} operate {ADMIN}\n".encode(),
        _SETTINGS: settings.encode(),
        **{name: host_files[name] for name in _MEMBER_FILES},
    }
    if may_found:
        files[_FIRST_START] = contents.first_start(cluster.created_us)
    return Change(folder, "created", cluster.members_ca.get_expiry(pair.certificate), files)


def _plan_host_update(
    directory: Path,
    cluster: _Cluster,
    host: Host,
    edit: Callable[[str], str] | None,
    host_files: Mapping[str, bytes],
) -> Change:
    """Edit a host's settings, and renew its certificate if it lists the wrong addresses."""
    folder, authority, addresses = (
        directory / "hosts" / host.name,
        cluster.members_ca,
        cluster.addresses(host),
    )
    if authority.get_addresses((folder / _MEMBER_CERTIFICATE).read_bytes()) == addresses:
        change = _no_change(folder, _MEMBER_CERTIFICATE, authority)
    else:
        change = _plan_renewal(folder, _MEMBER_CERTIFICATE, authority, addresses)
    if edit and (settings := _apply_edit(folder / _SETTINGS, edit)):
        # Update install.sh too: the folder's copy may be one that does not install changed settings.
        files = {_SCRIPT: host_files[_SCRIPT], _SETTINGS: settings, **change.files}
        return change._replace(state="updated", files=files)
    return change


def _plan_endpoints(
    directory: Path, cluster: _Cluster, before: Sequence[Host], after: Sequence[Host], added: Sequence[Host]
) -> dict[str, Change]:
    members, new = with_ports(directory, after), with_ports(directory, added)
    edit = partial(contents.update_endpoints, before=before, after=members, added=new)
    return _plan_client_updates(directory, cluster, edit)


def _plan_client_updates(directory: Path, cluster: _Cluster, edit: Callable[[str], str]) -> dict[str, Change]:
    """Edit the variables of all clients that have them. Return the changes by client name."""
    changes = {}
    for name in _folder_names(directory / "clients"):
        folder = directory / "clients" / name
        if (folder / "env").exists() and (variables := _apply_edit(folder / "env", edit)):
            # A client whose certificate is missing or from another CA must not block changes to the hosts.
            with suppress(DirectoryError, FileNotFoundError):
                change = _no_change(folder, _CLIENT_CERTIFICATE, cluster.store_ca)
                changes[name] = change._replace(state="updated", files={"env": variables})
    return changes


def _apply_edit(path: Path, edit: Callable[[str], str]) -> bytes | None:
    """Return the new content of a file, or None if the edit changes nothing."""
    before = path.read_bytes()
    with _reporting_path(path):
        after = edit(before.decode(errors="surrogateescape")).encode(errors="surrogateescape")
    return None if after == before else after


def _plan_client(
    directory: Path, cluster: _Cluster, name: str, members: Sequence[Host], host_files: Mapping[str, bytes]
) -> Change:
    folder = directory / "clients" / name
    if folder.exists():
        return _no_change(folder, _CLIENT_CERTIFICATE, cluster.store_ca)
    pair = cluster.store_ca.issue_for_client("root" if name == ARCHIVE_HOST else name)
    token = cluster.operator_token if name == ADMIN else ""
    files = {
        **_pair_files("client", pair),
        "members-ca.crt": cluster.members_ca.pem.certificate,
        "env": contents.client_variables(with_ports(directory, members), token).encode(),
    }
    if name == ARCHIVE_HOST:
        files |= {filename: host_files[filename] for filename in _ARCHIVER_FILES}
    return Change(folder, "created", cluster.store_ca.get_expiry(pair.certificate), files)


def _no_change(folder: Path, file: str, authority: Authority) -> Change:
    with _reporting_path(folder / file):
        return Change(folder, "unchanged", authority.get_expiry((folder / file).read_bytes()), {})


def _plan_renewal(folder: Path, file: str, authority: Authority, addresses: Sequence[str] = ()) -> Change:
    if not folder.exists():
        raise DirectoryError(f"there is no {folder} to renew")
    with _reporting_path(folder / file):
        certificate = authority.renew((folder / file).read_bytes(), addresses)
    return Change(folder, "renewed", authority.get_expiry(certificate), {file: certificate})


def _pair_files(name: str, pair: KeyPair) -> dict[str, bytes]:
    return {f"{name}.crt": pair.certificate, f"{name}.key": pair.key}


@contextmanager
def _reporting_path(path: Path) -> Iterator[None]:
    """Turn a ValueError into a DirectoryError that names the file."""
    try:
        yield
    except ValueError as error:
        raise DirectoryError(f"{path}: {error}") from None


# Writing the changes


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        raise _no_cluster_error(directory) from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _write(directory: Path, changes: Sequence[Change]) -> None:
    staging = directory / _PARTIAL
    shutil.rmtree(staging, ignore_errors=True)
    try:
        for change in changes:
            if change.files:
                _write_folder(staging, change.files)
                _move_into_place(staging, change)
                sync_path(directory)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _write_folder(folder: Path, files: Mapping[str, bytes | Path]) -> None:
    folder.mkdir(mode=0o700)
    for name, content in files.items():
        mode = 0o700 if name.endswith(".sh") else 0o600
        with open(os.open(folder / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            if isinstance(content, Path):
                with content.open("rb") as source:
                    shutil.copyfileobj(source, file)
            else:
                file.write(content)
            file.flush()
            sync_file(file.fileno())
    sync_path(folder)


def _move_into_place(staging: Path, change: Change) -> None:
    if change.state == "created":
        change.folder.parent.mkdir(mode=0o700, exist_ok=True)
        staging.rename(change.folder)
        sync_path(change.folder.parent)
    else:
        for name in change.files:
            (staging / name).replace(change.folder / name)
            sync_path(change.folder)
        staging.rmdir()
