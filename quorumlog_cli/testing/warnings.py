"""Warnings about a test that passes without having checked what it seems to."""

import warnings


class ClusterWarning(UserWarning):
    """The base class of these warnings. pytest's `--quorumlog-strict` option turns them into failures."""

    def __str__(self) -> str:
        # The plugin filters by this prefix, so that it need not import this package for every test.
        return f"quorumlog: {super().__str__()}"

    def warn_at(self, path: str, line: int) -> None:
        """Issue this warning, attributed to a source line that is no longer on the stack."""
        warnings.warn_explicit(self, type(self), path, line)


class FaultNotInjected(ClusterWarning):
    """A fault that the test requested never happened."""


class StaleRead(ClusterWarning):
    """A serializable read returned outdated data. That is allowed, so the linearizability check passed."""
