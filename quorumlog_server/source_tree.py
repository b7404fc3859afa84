"""Locates the clone that this program runs from, if any."""

from pathlib import Path
from typing import Final

_PARENT: Final = Path(__file__).parents[1]
SOURCE_TREE: Final = _PARENT if (_PARENT / "cluster.sh").exists() else None
"""The source tree, or None if the package is installed."""


def setup_script(clone: Path) -> Path:
    """Return the script that installs the packages into a clone's .venv, and builds the compiled modules."""
    return clone / "setup.sh"
