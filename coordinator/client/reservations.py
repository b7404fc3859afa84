"""The former import path of `quorumlog.reservations`."""

from quorumlog.reservations import *  # noqa: F403
