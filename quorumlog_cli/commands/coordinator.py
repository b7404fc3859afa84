"""`quorumlog coordinator`: runs a standalone coordinator, and reports fatal errors."""

import argparse
import logging
import os
from typing import Any, Final

from quorumlog._standard_error import queue_standard_error
from quorumlog_cli.console.exits import complain
from quorumlog_server.descriptors import raise_limit, warn_if_limit_low, with_limit_advice
from quorumlog_server.event_loop import run_to_end
from quorumlog_server.log_lines import LineFormatter, log_to_standard_error
from quorumlog_server.settings.sources import add_flags
from quorumlog_server.standalone.flags import OPTION_GROUPS, PASSWORD_VARIABLE, load
from raft import ConfigError, ListenError

logger = logging.getLogger("quorumlog.coordinator")

COMMAND: Final = "quorumlog coordinator"
EXIT_OK: Final = 0
EXIT_FATAL: Final = 1
EXIT_CONFIG: Final = 2

_DESCRIPTION: Final = """\
Run a coordinator of distributed transactions until SIGTERM or SIGINT, with its records in an existing etcd.
Any number of these processes share the work. quorumlog members do not need one: `serve` includes it.
`quorumlog manual coordinator-on-etcd` says how to prepare etcd, which must compact its history.
"""

_EPILOG: Final = f"""\
You can also set every flag as an environment variable (QUORUMLOG_STORE for --store), or without its dashes
in the TOML file of --config-file. A flag overrides a variable, and a variable overrides the file. No flag
takes the password for etcd: it comes from --store-password-file, or else from {PASSWORD_VARIABLE}.

exit status:
  0  stopped by SIGTERM or SIGINT
  1  fatal error, after which a restart may succeed: etcd was restored from a backup, or a port or the
     temporary directory cannot be used
  2  invalid settings, or etcd refuses them

examples:
  quorumlog coordinator --store etcd://127.0.0.1:2379 --participant-allow 127.0.0.1
  quorumlog coordinator --store etcds://etcd1:2379,etcd2:2379,etcd3:2379 --store-cacert ca.pem \\
    --store-user quorumlog --store-password-file password --coordinator-token-file tokens
"""


def add_arguments(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "coordinator",
        help="run a coordinator of transactions on an existing etcd",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_flags(parser, OPTION_GROUPS)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run a coordinator, and return the exit status."""
    from coordinator.storage.etcd.mirror import MirrorLost
    from quorumlog_server.standalone import process

    queue_standard_error(LineFormatter())
    try:
        config = load(args, os.environ)
        log_to_standard_error(logging.getLevelNamesMapping()[config.log_level.upper()])
        for warning in config.warnings:
            logger.warning("%s", warning)
        raise_limit()
        warn_if_limit_low()
        run_to_end(process.run(config))
    except ConfigError as error:
        for fault in error.faults:
            complain(COMMAND, fault)
        return EXIT_CONFIG
    except MirrorLost as error:
        complain(
            COMMAND,
            f"{error}. Before you start this process again, see `quorumlog manual coordinator-on-etcd`",
        )
        return EXIT_FATAL
    except (ListenError, OSError) as error:
        complain(COMMAND, with_limit_advice(str(error)))
        return EXIT_FATAL
    return EXIT_OK
