"""Asks a coordinator about its transactions, and describes them in words: for `quorumlog tx` and demos."""

from typing import Final

DEFAULT_PORT: Final = 36789
"""The port of DTM, whose API the coordinator speaks."""
