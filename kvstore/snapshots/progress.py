"""The progress callback of long-running work on a backup."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

OnProgress: TypeAlias = Callable[[str, float], None]
"""Gets the name of the current stage, and the fraction of it that is done. It is called very often."""


def no_progress(stage: str, fraction: float) -> None:
    """Ignore the progress. This is the default `OnProgress`."""
