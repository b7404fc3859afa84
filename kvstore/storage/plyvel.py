"""LevelDB for Python: plyvel, or plyvel_next, which has the same API and wheels for newer versions of Python.

Their files are interchangeable.
"""

try:
    from plyvel import DB, CorruptionError, Error, IOError, repair_db
except ImportError:
    from plyvel_next import DB, CorruptionError, Error, IOError, repair_db

__all__ = ["DB", "CorruptionError", "Error", "IOError", "repair_db"]
