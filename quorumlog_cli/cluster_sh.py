"""The entry point of cluster.sh, an alias for `quorumlog cluster`."""

import sys

from quorumlog_cli.commands.cluster import main
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.hints import shell_path
from quorumlog_cli.console.process import configure_grpcio, ensure_standard_streams, run_with_checked_output
from quorumlog_server.source_tree import SOURCE_TREE

if __name__ == "__main__":
    ensure_standard_streams()
    configure_grpcio()
    program = shell_path(SOURCE_TREE / "cluster.sh") if SOURCE_TREE else "./cluster.sh"
    try:
        sys.exit(run_with_checked_output("cluster.sh", lambda: main(sys.argv[1:], program)))
    except KeyboardInterrupt:
        complain("cluster.sh", "interrupted")
        sys.exit(Exit.INTERRUPTED)
