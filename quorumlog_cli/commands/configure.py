"""configure: writes certificates, settings and the systemd unit for the hosts of a cluster."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from quorumlog_cli.commands.backup_file import check_backup, open_backup
from quorumlog_cli.commands.manual import deploy_path
from quorumlog_cli.console.arguments import add_command
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import print_locally
from quorumlog_cli.hosts.names import Host, normalize_address, validate_name

if TYPE_CHECKING:
    from kvstore.snapshots.backup import SnapshotSummary
    from quorumlog_cli.hosts.directory import Change

_HELP = """\
Write a folder for each host of a cluster with TLS: its certificate, its settings, the systemd unit, and
a script that installs them. HOST is the DNS name or IP address at which members and clients reach the host.
NAME is the name of its member, and by default the same. This command contacts no host.

The first run also creates the certificate authorities (CAs), which last ten years, a folder for the client
admin, and clients/archive-host, which installs the continuous backup on another machine. Later runs in the
same directory add hosts and clients to that cluster. They keep what you have edited in a folder.
--load-balancer and --metrics apply to all hosts, present and future. Certificates last a year.

With --restore, each host's script restores a backup before its member starts, once, and sets any old data
aside. The members are the directory's hosts: name those that have a new address. If you use a new name, or
have lost the directory, name all.

Keep the directory, and keep it secret: anyone with its ca folder has full access to the cluster.
"""

_EXAMPLES = """\
examples:
  quorumlog configure n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
  quorumlog configure db4.example.com            add a host
  quorumlog configure --client app               add a certificate for the user app
  quorumlog configure --load-balancer db.lan     let clients connect through this name
  quorumlog configure --move n3=10.0.0.6         give a host a new address
  quorumlog configure --renew                    renew all certificates
  quorumlog configure --restore backup.snap      restore the cluster on its hosts
  quorumlog manual deploy                        all the steps
"""

_COMMAND: Final = "quorumlog configure"

_RESTORE_WITHDRAWN: Final = (
    "the folders no longer restore a backup. If that restore is still to be done, run --restore again"
)
_UPDATE_OTHER_HOSTS: Final = (
    "once that member is up, install each other host's folder with --replace-settings too, one at a time, "
    "since it restarts the member. First copy into the folder what you have changed on the host"
)


def add_arguments(subparsers: Any) -> None:
    summary = "write certificates and settings for the hosts of a cluster"
    parser = add_command(
        subparsers, "configure", run_configure, summary, _HELP, _EXAMPLES, uses_endpoints=False
    )
    parser.add_argument("hosts", metavar="[NAME=]HOST", nargs="*", help="a host that runs a member")
    parser.add_argument(
        "--client",
        action="append",
        default=[],
        metavar="USER",
        help="also write a folder with a client certificate for this user; may be given several times",
    )
    parser.add_argument(
        "--load-balancer",
        action="append",
        default=[],
        metavar="HOST",
        help="an extra DNS name or IP address for the certificates of all members, such as that of a load "
        "balancer; may be given several times",
    )
    parser.add_argument(
        "--metrics",
        action="store_true",
        help="serve metrics and health checks on port 2381 of each host, without TLS or a password",
    )
    parser.add_argument(
        "--move",
        action="store_true",
        help="give the host NAME the new address HOST, because it has moved or another machine replaces it",
    )
    parser.add_argument(
        "--renew",
        action="store_true",
        help="replace the certificates of the named hosts and clients, or of all if none is named",
    )
    parser.add_argument(
        "--restore", metavar="FILE", help="make the folders restore this backup, or this etcd snapshot"
    )
    parser.add_argument(
        "--dir",
        default="quorumlog-config",
        metavar="DIRECTORY",
        help="where the folders are (default: quorumlog-config)",
    )


def run_configure(args: argparse.Namespace) -> Exit:
    from quorumlog_cli.hosts import directory

    try:
        clients = list(map(validate_name, args.client))
        balancers = list(map(normalize_address, args.load_balancer))
        hosts = [] if args.renew else list(map(Host.parse, args.hosts))
    except ValueError as error:
        raise UsageError(str(error)) from None
    has_options = bool(balancers or args.metrics)
    if args.restore is not None and (args.move or args.renew):
        raise UsageError(
            "leave out --move and --renew: --restore changes addresses, and renews the hosts' certificates"
        )
    if args.move and (len(hosts) != 1 or clients or has_options):
        raise UsageError("--move takes one NAME=HOST, and makes no other change")
    if args.renew and has_options:
        raise UsageError("leave out --renew: --load-balancer and --metrics update all hosts by themselves")
    if not (hosts or clients or args.renew or has_options or args.restore is not None):
        raise UsageError("name the hosts of the cluster")
    if not args.dir:
        raise UsageError("--dir must not be empty")
    try:
        if args.restore is not None:
            return _restore(args, hosts, clients, balancers)
        if args.renew:
            changes = directory.renew(Path(args.dir), args.hosts, clients, _host_files())
        elif args.move:
            changes = directory.move(Path(args.dir), hosts[0], _host_files())
        else:
            changes = directory.configure(
                Path(args.dir),
                hosts,
                clients,
                _host_files(),
                load_balancers=balancers,
                has_metrics=args.metrics,
            )
        is_reinstalled = any(change.state != "created" for change in _changed_hosts(changes))
        if is_reinstalled and directory.withdraw_restore(Path(args.dir)):
            complain(_COMMAND, _RESTORE_WITHDRAWN)
    except directory.DirectoryError as error:
        complain(_COMMAND, f"{error}; nothing was changed")
        return Exit.USAGE
    except OSError as error:
        reason = f"{error.filename or args.dir}: {error.strerror}"
        complain(_COMMAND, f"{reason}; no file was left half written. Fix the error and rerun the command")
        return Exit.REFUSED
    status = print_locally(args, lambda output: _print(output, changes), default_output="table")
    if advice := _next_step_after_move(hosts[0], changes[-1].folder) if args.move else _next_step(changes):
        complain(_COMMAND, advice)
    for change in changes:
        if change.files and change.folder == Path(args.dir, "clients", directory.ARCHIVE_HOST):
            advice = "for the continuous backup, run this against a machine that hosts no member"
            complain(_COMMAND, f"{advice}: {_install_script(change.folder)} root@HOST")
    if args.move:
        complain(_COMMAND, _UPDATE_OTHER_HOSTS)
    return status


def _restore(args: argparse.Namespace, hosts: list[Host], clients: list[str], balancers: list[str]) -> Exit:
    """Raises UsageError, DirectoryError, OSError."""
    from quorumlog_cli.hosts import directory
    from quorumlog_server.backup.restore import ClockUnusable, default_bump

    if Path(args.restore).is_dir():
        command = f"quorumlog snapshot save backup.snap --from {shlex.quote(args.restore)}"
        raise UsageError(f"{args.restore} is a directory. To make a backup from an archive, run: {command}")
    summary, _ = check_backup(args.restore)
    with open_backup(args.restore) as file:
        try:
            bump = default_bump(file)
        except ClockUnusable as error:
            raise UsageError(f"{error.problem}. Set the clock") from None
    members, changes = directory.restore(
        *(Path(args.dir), hosts, clients, _host_files(), Path(args.restore), bump),
        load_balancers=balancers,
        has_metrics=args.metrics,
    )
    status = print_locally(args, lambda output: _print(output, changes), default_output="table")
    for line in _steps_of_restore(Path(args.dir), members, changes, summary):
        complain(_COMMAND, line)
    return status


def _steps_of_restore(
    top: Path, members: Sequence[Host], changes: Sequence[Change], summary: SnapshotSummary
) -> Iterator[str]:
    from quorumlog_cli.hosts.directory import ARCHIVE_HOST
    from quorumlog_server.backup.report import backup_recovery

    yield from (f"warning: {warning}" for warning in summary.warnings)
    if not summary.is_from_etcd:
        yield backup_recovery(summary).report
    for name in sorted(summary.labels.keys() - {host.name for host in members}):
        labels = shlex.join(map("=".join, summary.labels[name].items()))
        yield f"warning: no host is called {name}. To keep its labels: quorumlog ack labels NAME {labels}"
    yield "stop the old members for good, unless they are on these hosts. Then run, within a day:"
    for host in members:
        yield f"  {_install_script(top / 'hosts' / host.name)} root@{host.address}"
    states = {change.folder: change.state for change in changes}
    has_new_authorities, archiver = states[top / "ca"] == "created", top / "clients" / ARCHIVE_HOST
    if has_new_authorities:
        yield "the CAs are new, so each client needs a new certificate, and each service a new token"
    if states[archiver] != "unchanged":
        option = " --replace-settings" * has_new_authorities
        command = f"{_install_script(archiver)}{option} root@HOST"
        yield f"give the new endpoints to your clients, and to the archiver: {command}"
    if summary.ack_policy:
        yield f"once the cluster serves, set its ack policy again: quorumlog ack set {summary.ack_policy}"


def _host_files() -> dict[str, bytes]:
    from quorumlog_cli.hosts.directory import HOST_FILES

    return {name: Path(deploy_path(name)).read_bytes() for name in HOST_FILES}


def _print(output: Output, changes: Sequence[Change]) -> None:
    if output.is_json:
        output.json(
            [{"folder": str(c.folder), "state": c.state, "expires": c.expires.isoformat()} for c in changes]
        )
    else:
        rows = [(str(change.folder), change.state, f"{change.expires:%Y-%m-%d}") for change in changes]
        output.table(("FOLDER", "STATE", "EXPIRES"), rows)


def _changed_hosts(changes: Sequence[Change]) -> list[Change]:
    return [change for change in changes if change.files and change.folder.parent.name == "hosts"]


def _next_step(changes: Sequence[Change]) -> str | None:
    hosts = _changed_hosts(changes)
    if updated := [change.folder for change in hosts if change.state == "updated"]:
        return (
            "new settings restart a member. Install each host's folder once the previous member serves "
            f"again, as in: {_install_script(updated[0])} --replace-settings root@HOST"
        )
    if hosts:
        is_new = "cluster.json" in changes[0].files and changes[0].state == "created"
        cluster = "a new cluster" if is_new else "the directory's existing cluster"
        script = _install_script(hosts[0].folder)
        when = " within a day" if is_new else ""
        return f"these hosts belong to {cluster}. Install each one's folder{when}, as in: {script} root@HOST"
    if not any(change.files for change in changes):
        return "these folders exist, and were left as they are; --renew replaces their certificates"
    return None


def _next_step_after_move(host: Host, folder: Path) -> str:
    from quorumlog_cli.hosts.directory import with_ports

    [member] = with_ports(folder.parents[1], [host])
    arguments = f"{host.name} --peer-urls {shlex.quote(host.url(member.peer_port))}"
    return (
        f"stop the member at its old address for good. If it keeps its data, run `quorumlog member update "
        f"{arguments}`, and otherwise `quorumlog member replace {host.name} {arguments}`. Then run: "
        f"{_install_script(folder)} --replace-settings root@{host.address}"
    )


def _install_script(folder: Path) -> str:
    return shlex.quote(str(folder / "install.sh"))
