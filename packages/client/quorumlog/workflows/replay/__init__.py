"""Replay: matches journal entries with the function's requests. This package does no I/O.

`replay.py` delivers the entries in order, even in the first run. `scopes.py` tracks the requested operations,
and `identity.py` decides whether a requested step is the recorded one.
"""
