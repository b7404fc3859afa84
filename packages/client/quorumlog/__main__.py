"""Entry point for `python -m quorumlog`."""

import sys

from .cli import main

if __name__ == "__main__":
    sys.exit(main())
