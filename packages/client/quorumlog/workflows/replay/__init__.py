"""Replay: matches the entries of a journal with what the function asks for. Nothing here does I/O.

`replay.py` hands the entries over in order, in the first run too. `scopes.py` has what was asked for, and
`identity.py` decides whether that is the recorded step.
"""
