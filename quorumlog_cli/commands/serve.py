"""`quorumlog serve`: runs a member, and reports fatal errors.

Exit statuses: 0 after SIGTERM or SIGINT; 1 after a fatal error (failed disk, untrustworthy files, port in
use) or when this member was removed; 2 for invalid settings.
"""

import argparse
import logging
import os
import shlex
import textwrap
from collections.abc import Iterable
from typing import Any, Final

from kvstore.server import shown_with_tls
from kvstore.storage.errors import StateError
from quorumlog._standard_error import queue_standard_error
from quorumlog_cli.console.exits import complain
from quorumlog_server.descriptors import raise_limit, warn_if_limit_low, with_limit_advice
from quorumlog_server.event_loop import run_to_end
from quorumlog_server.log_lines import LineFormatter, log_to_standard_error
from quorumlog_server.member.ports import LEADER_ACK_STATEMENT
from quorumlog_server.member.process import EXIT_FATAL, MemberProcess
from quorumlog_server.settings.flags import ServeConfig, add_options, load
from raft import ConfigError, CopyOfMember, ListenError, MemberRemoved, RaftError
from raft.internal import InvariantViolation

logger = logging.getLogger("quorumlog.serve")

EXIT_OK: Final = 0
EXIT_CONFIG: Final = 2

_VIOLATION_HELP: Final = (
    "This is a bug in this program. Writes that were not answered may or may not have been applied. "
    "What to do: report it with this member's log, and restart the member"
)

_EPILOG: Final = f"""\
You can also set every flag as an environment variable (QUORUMLOG_DATA_DIR for --data-dir), or without its
dashes in the TOML file of --config-file. A flag overrides a variable, and a variable overrides the file. An
empty variable counts as not set.

etcd's other flags, its ETCD_* variables and its YAML file (--config-file) are read too, and all of the above
overrides them: see `quorumlog manual etcd-settings`.

exit status:
  0  stopped by SIGTERM or SIGINT
  1  fatal error: the disk failed or hangs; the data directory or a port cannot be used; or this member was
     removed from its cluster
  2  invalid settings

example, the first of three members on one machine:
  quorumlog serve --name n1 --data-dir n1.data \\
    --listen-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380 \\
    --initial-cluster n1=http://127.0.0.1:2380,n2=http://127.0.0.1:2390,n3=http://127.0.0.1:2400

a fourth member for the running cluster (`quorumlog member add` prints its settings):
  quorumlog member add n4 --peer-urls http://127.0.0.1:2410
  quorumlog serve --name n4 ... --initial-cluster-state existing --initial-cluster n1=...,n2=...,n3=...,n4=...

what --unsafe-allow-leader-ack means:
{textwrap.indent(textwrap.fill(LEADER_ACK_STATEMENT, 100, break_on_hyphens=False), "  ")}
"""


def add_arguments(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "serve",
        help="run a member of a cluster",
        description="Run a member of a cluster until SIGTERM or SIGINT.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_options(parser)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run a member, and return the exit status."""
    queue_standard_error(LineFormatter())
    try:
        config = load(args, os.environ)
        log_to_standard_error(logging.getLevelNamesMapping()[config.log_level.upper()])
        for warning in config.warnings:
            logger.warning("%s", warning)
        raise_limit()
        warn_if_limit_low()
        run_to_end(MemberProcess(config, _complain).run())
    except ConfigError as error:
        for problem in error.faults:
            _complain(problem)
        return EXIT_CONFIG
    except MemberRemoved as error:
        _complain(f"{error}. {_removed_help(config)}")
        return EXIT_FATAL
    except CopyOfMember as error:
        _complain(f"{error}. {_copy_help(config)}")
        return EXIT_FATAL
    except ListenError as error:
        _complain(f"{error}{_port_help(config, error.address_in_use)}")
        return EXIT_FATAL
    except (RaftError, StateError, OSError) as error:
        is_lost = not isinstance(error, OSError) and error.suggests_replacement
        _complain(f"{error}{_data_loss_help(config) if is_lost else ''}")
        return EXIT_FATAL
    except InvariantViolation as error:
        logger.critical("an internal invariant was violated", exc_info=error)
        _complain(f"{error}. {_VIOLATION_HELP}")
        return EXIT_FATAL
    return EXIT_OK


def _complain(text: str) -> None:
    complain("quorumlog serve", with_limit_advice(text))


def _port_help(config: ServeConfig, address: str | None) -> str:
    """Return an error suffix that names the flag responsible for the busy `address`, if any."""
    flags = {
        "--listen-client-urls": config.listen_client_urls,
        "--listen-peer-urls": config.listen_peer_urls,
        "--listen-metrics-urls": config.listen_metrics_urls,
    }
    for flag, urls in flags.items():
        if any(url.partition("//")[2] == address for url in urls):
            return f". Choose another port with {flag}"
    return ""


def _data_loss_help(config: ServeConfig) -> str:
    """Return recovery advice for a member that lost its data."""
    return (
        f". In one step: {_rejoin_instructions('replace', config)}. If the others have no majority, see "
        "`quorumlog manual backup`"
    )


def _copy_help(config: ServeConfig) -> str:
    """Return advice for a copy of a running member."""
    return (
        "To make a separate cluster from the copy, run `quorumlog force-new-cluster` with "
        f"`--data-dir {shlex.quote(config.data_dir)}`, start it, and give it its new peer URL with "
        "`quorumlog member update` (`quorumlog manual membership`)"
    )


def _removed_help(config: ServeConfig) -> str:
    """Return advice for a removed member, which may have been replaced under the same name."""
    if config.auto_join and config.target_voters:
        return (
            "A member that the leader has removed as dead rejoins by itself, if it reaches its cluster "
            "(`quorumlog manual membership` has the exceptions). One that an operator has removed does not: "
            f"retire this machine, or start it again once {config.data_dir} is moved away"
        )
    return (
        f"That is {_rejoin_instructions('add', config)}. If `quorumlog members` lists another "
        f"{config.name}, use `quorumlog member replace {config.name}` instead"
    )


def _rejoin_instructions(change: str, config: ServeConfig) -> str:
    """Describe how to rejoin as a new member, with `quorumlog member add` or `replace`."""
    urls: Iterable[str] = config.advertise_peer_urls
    if config.peer_tls is not None:
        urls = map(shown_with_tls, urls)
    name = shlex.quote(config.name)
    names = name if change == "add" else f"{name} {name}"
    return (
        f"`quorumlog member {change} {names} --peer-urls {','.join(urls)}`, followed by a restart with the "
        f"settings that it prints, once {config.data_dir} is renamed. Keep that directory until you have "
        "checked that the cluster has your data"
    )
