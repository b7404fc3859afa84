"""The former import path of `quorumlog._protocol.backoff`."""

from ._protocol.backoff import *  # noqa: F403
