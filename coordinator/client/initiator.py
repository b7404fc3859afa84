"""The former import path of `quorumlog.initiator`."""

from quorumlog.initiator import *  # noqa: F403
