"""Warnings about a test that passes without having checked what it seems to."""

from __future__ import annotations

import warnings


class ClusterWarning(UserWarning):
    """The base class. pytest's option `--quorumlog-strict` turns these warnings into failures."""

    def __str__(self) -> str:
        # The plugin filters by this prefix, so that it need not import this package for every test.
        return f"quorumlog: {super().__str__()}"

    def warn_at(self, path: str, line: int) -> None:
        """Issue this warning for a line that is no longer running."""
        warnings.warn_explicit(self, type(self), path, line)


class FaultNotInjected(ClusterWarning):
    """A fault that the test asked for never happened."""


class StaleRead(ClusterWarning):
    """A serializable read returned outdated data. That is allowed, so the linearizability check passed."""
