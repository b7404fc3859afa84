"""The former import path of `quorumlog.barrier`."""

from quorumlog.barrier import *  # noqa: F403
