"""configure: writes certificates, settings and the systemd unit for the hosts of a cluster."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from quorumlog_cli.commands.manual import deploy_path
from quorumlog_cli.console.arguments import add_command
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import print_locally
from quorumlog_cli.hosts.names import Host, checked_name

if TYPE_CHECKING:
    from quorumlog_cli.hosts.directory import Change

_HELP = """\
Write a folder for each host of a cluster with TLS: its certificate, its settings, the unit for systemd, and
a script that installs them. HOST is the DNS name or IP address at which members and clients reach the host.
NAME is the name of its member, and by default the same. This command contacts no host.

The first run also creates the certificate authorities (CAs), which last ten years, and a folder for the
client admin. Later runs in the same directory add hosts and clients to that cluster. A folder that exists is
left as it is, except that --renew replaces its certificate. Certificates last a year.

Keep the directory, and keep it secret: whoever has its folder ca has full access to the cluster.
"""

_EXAMPLES = """\
examples:
  quorumlog configure n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
  quorumlog configure db4.example.com            add a host
  quorumlog configure --client app               add a certificate for the user app
  quorumlog configure --renew                    renew all certificates
  quorumlog manual deploy                        all the steps
"""

_COMMAND: Final = "quorumlog configure"
_HOST_FILES: Final = ("quorumlog.service", "install.sh")


def add_arguments(subparsers: Any) -> None:
    """Register configure."""
    summary = "write certificates and settings for the hosts of a cluster"
    parser = add_command(
        subparsers, "configure", run_configure, summary, _HELP, _EXAMPLES, asks_endpoints=False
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
        "--renew",
        action="store_true",
        help="replace the certificates of the named hosts and clients, or of all if none is named",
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
        clients = list(map(checked_name, args.client))
        hosts = [] if args.renew else list(map(Host.parse, args.hosts))
    except ValueError as error:
        raise UsageError(str(error)) from None
    if not (hosts or clients or args.renew):
        raise UsageError("name the hosts of the cluster")
    if not args.dir:
        raise UsageError("--dir must not be empty")
    try:
        if args.renew:
            changes = directory.renew(Path(args.dir), args.hosts, clients)
        else:
            host_files = {name: Path(deploy_path(name)).read_bytes() for name in _HOST_FILES}
            changes = directory.configure(Path(args.dir), hosts, clients, host_files)
    except directory.DirectoryError as error:
        complain(_COMMAND, f"{error}; nothing was changed")
        return Exit.USAGE
    except OSError as error:
        reason = f"{error.filename or args.dir}: {error.strerror}"
        complain(_COMMAND, f"{reason}; no folder is half written, so correct that and repeat the command")
        return Exit.REFUSED
    status = print_locally(args, lambda output: _print(output, changes), default_output="table")
    if advice := _advice(changes):
        complain(_COMMAND, advice)
    return status


def _print(output: Output, changes: Sequence[Change]) -> None:
    if output.is_json:
        output.json(
            [{"folder": str(c.folder), "state": c.state, "expires": c.expires.isoformat()} for c in changes]
        )
    else:
        rows = [(str(each.folder), each.state, f"{each.expires:%Y-%m-%d}") for each in changes]
        output.table(("FOLDER", "STATE", "EXPIRES"), rows)


def _advice(changes: Sequence[Change]) -> str:
    """Return what to do next."""
    hosts = [each.folder for each in changes if each.files and each.folder.parent.name == "hosts"]
    if hosts:
        cluster = (
            "a new cluster" if "cluster.json" in changes[0].files else "the directory's existing cluster"
        )
        script = shlex.quote(str(hosts[0] / "install.sh"))
        return f"these hosts belong to {cluster}. Install each one's folder, as in: {script} root@HOST"
    if not any(each.files for each in changes):
        return "these folders exist, and were left as they are; --renew replaces their certificates"
    return ""
