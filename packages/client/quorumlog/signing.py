"""The former import path of `quorumlog._protocol.signing`."""

from ._protocol.signing import *  # noqa: F403
