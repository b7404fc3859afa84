"""The name that `python -m raft.testing` had in release 0.7.0."""

import sys

from raft.testing.__main__ import main

if __name__ == "__main__":
    sys.exit(main())
