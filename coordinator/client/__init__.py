"""The former import path of the library for services. New programs import `quorumlog`.

This package and its modules only re-export: each name is the same object as in `quorumlog`.
"""

from quorumlog import *  # noqa: F403
from quorumlog import __all__ as __all__
from quorumlog import testing as testing
