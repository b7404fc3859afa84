"""The former import path of `quorumlog._protocol.redaction`."""

from ._protocol.redaction import *  # noqa: F403
