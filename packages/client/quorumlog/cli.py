"""The CLI entry point, which offers only the library's commands unless the server is installed."""

import io
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec

_WITHOUT_SERVER = """\
quorumlog: only the client library is installed, which provides three commands:
  python -m quorumlog outbox        relay messages from a service's transactional outbox
  python -m quorumlog tables        print the DDL of the library's tables, for a service's migrations
  python -m quorumlog check-deploy  list the open workflows that a service's new code would halt
The others come with the server. To install it, run `pip install .` in a clone of quorumlog's repository."""
_PACKAGES = {"outbox": "outbox", "tables": "tables", "check-deploy": "deploy_check"}


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status. `argv` defaults to the arguments of this process."""
    if find_spec("quorumlog_cli") is not None:
        from quorumlog_cli.main import main as run_command

        return run_command(argv)
    arguments = list(sys.argv[1:] if argv is None else argv)
    if not arguments or arguments[0] not in _PACKAGES:
        print(_WITHOUT_SERVER, file=sys.stderr)
        return 1
    name, *options = arguments
    if argv is None and isinstance(stdout := sys.stdout, io.TextIOWrapper) and stdout.write_through:
        # With PYTHONUNBUFFERED, Python silently drops the remainder of a short write.
        buffered = io.BufferedWriter(io.FileIO(stdout.fileno(), "w", closefd=False))
        sys.stdout = io.TextIOWrapper(buffered, stdout.encoding, stdout.errors, line_buffering=True)
    command = import_module(f".{_PACKAGES[name]}.command", __package__)
    status: int = command.main(options, f"python -m quorumlog {name}")
    return status
