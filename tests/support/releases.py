"""The table of releases, and the code of the previous one from the history of the project."""

import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest
from packaging.version import Version

from tests.support import ROOT
from tests.support.builds import built


class Formats(NamedTuple):
    """The newest version of each stored format that a release can read."""

    log: int
    """Records of the Raft log: raft/storage/record.py."""
    store: int
    """The state of the store, and its backups: kvstore/mvcc/keys.py."""
    transactions: int | None
    """The coordinator's records: coordinator/storage/encoding.py."""


class Release(NamedTuple):
    version: str
    commit: str
    formats: Formats

    def __str__(self) -> str:
        return self.version

    def unpack(self, directory: Path) -> None:
        """Write its packages, with their compiled modules, into a directory. Skips the test if the history
        is missing."""
        assert self == PREVIOUS, "the tests run no older release; use its recorded data"
        if subprocess.run(["git", "-C", ROOT, "cat-file", "-e", self.commit], capture_output=True).returncode:
            pytest.skip("the history of the project is not here")
        shutil.copytree(built(self.commit), directory, dirs_exist_ok=True)


RELEASES = (
    Release("0.1.0", "c576c7b", Formats(log=2, store=2, transactions=None)),
    Release("0.2.0", "c5f6273", Formats(log=3, store=3, transactions=1)),
    Release("0.3.0", "7a785aa", Formats(log=3, store=3, transactions=4)),
    Release("0.4.0", "9eb008a", Formats(log=3, store=4, transactions=5)),
    Release("0.5.0", "d180ed4", Formats(log=3, store=4, transactions=6)),  # it reports 0.4.0
    Release("0.6.0", "d219709d", Formats(log=3, store=5, transactions=6)),  # it reports 0.6.0.dev0
    Release("0.7.0", "0575f5af", Formats(log=3, store=5, transactions=6)),  # it reports 0.7.0.dev0
    Release("0.8.0", "057c347d", Formats(log=3, store=5, transactions=6)),  # it reports 0.8.0.dev0
    Release("0.9.0", "22936005", Formats(log=3, store=5, transactions=6)),  # it reports 0.9.0.dev0
    Release("0.10.0", "bd9e4841", Formats(log=3, store=5, transactions=8)),  # it reports 0.10.0.dev0
    Release("0.11.0", "10965def", Formats(log=3, store=5, transactions=8)),
    Release("0.12.0", "918c1daf", Formats(log=3, store=5, transactions=8)),
    Release("0.13.0", "6c5b8dc9", Formats(log=3, store=5, transactions=8)),
    Release("0.14.0", "b9449740", Formats(log=3, store=5, transactions=8)),
)


def since(version: str) -> tuple[Release, ...]:
    """Return this release and all later ones; none if it is not recorded yet."""
    return tuple(each for each in RELEASES if Version(each.version) >= Version(version))


PREVIOUS = RELEASES[-1]
"""The only release whose code the tests run. Of older ones, they have recorded data."""


def python_arguments(source: Path, module: str) -> list[str]:
    """Return the arguments with which Python runs a module with the packages in `source`."""
    run = f"runpy.run_module({module!r}, run_name='__main__')"
    return ["-c", f"import runpy, sys; sys.path[0] = {str(source)!r}; {run}"]
