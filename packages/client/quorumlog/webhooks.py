"""The former import path of `quorumlog._protocol.webhooks`."""

from ._protocol.webhooks import *  # noqa: F403
