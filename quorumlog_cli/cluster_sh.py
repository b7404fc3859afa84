"""The entry point of cluster.sh, an alias for `quorumlog cluster`."""

import sys

from quorumlog_cli.commands.cluster import main
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.process import configure_grpcio, ensure_standard_streams, run_with_checked_output

if __name__ == "__main__":
    ensure_standard_streams()
    configure_grpcio()
    try:
        sys.exit(run_with_checked_output("cluster.sh", lambda: main(sys.argv[1:], "./cluster.sh")))
    except KeyboardInterrupt:
        complain("cluster.sh", "interrupted")
        sys.exit(Exit.INTERRUPTED)
