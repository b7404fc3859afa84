"""The former import path of `quorumlog.testing`."""

from quorumlog.testing import *  # noqa: F403
