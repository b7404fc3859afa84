"""The former import path of `quorumlog._protocol.answers`."""

from ._protocol.answers import *  # noqa: F403
