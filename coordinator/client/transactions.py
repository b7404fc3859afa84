"""The former import path of `quorumlog.transactions`."""

from quorumlog.transactions import *  # noqa: F403
