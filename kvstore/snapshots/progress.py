"""The progress callback of long-running work on a backup."""

from collections.abc import Callable

type OnProgress = Callable[[str, float], None]
"""Called very often, with the name of the current stage and its completed fraction."""


def no_progress(stage: str, fraction: float) -> None:
    """The default `OnProgress`, which does nothing."""
