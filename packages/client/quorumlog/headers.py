"""The former import path of `quorumlog._protocol.headers`."""

from ._protocol.headers import *  # noqa: F403
