"""The command behind tools/release.sh. design/releasing.md describes the whole procedure.

__main__.py      the steps, in order
interpreters.py  finds each Python, or installs it from conda-forge
build.py         builds sdists and wheels
contents.py      what the server's wheel must contain
installed.py     installs the wheels outside the checkout, and runs tests on them
commands.py      runs other programs
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LIBRARY = Path("packages/client")
"""The directory of the second distribution, quorumlog-client."""


class ReleaseError(Exception):
    """A step has failed. The message is for the person who makes the release."""
