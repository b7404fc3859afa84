"""The former import path of `quorumlog._protocol.trace_context`."""

from ._protocol.trace_context import *  # noqa: F403
