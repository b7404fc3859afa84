"""The former import path of `quorumlog.outbox`."""

from quorumlog.outbox import *  # noqa: F403
