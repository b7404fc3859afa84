"""The former import path of `quorumlog.errors`."""

from quorumlog.errors import *  # noqa: F403
