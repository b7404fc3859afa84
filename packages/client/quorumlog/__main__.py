"""`python -m quorumlog`: the same as the command `quorumlog`."""

import sys

from .cli import main

if __name__ == "__main__":
    sys.exit(main())
