"""The former import path of `quorumlog._protocol.hints`."""

from ._protocol.hints import *  # noqa: F403
