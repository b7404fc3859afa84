"""Private protocol code shared by the library and the coordinator. Uses only the standard library.

Start with `entries.py`, `state.py` and `machine.py`, which implement the workflow protocol without I/O. The
coordinator runs it against its store, and `quorumlog.testing` against a dictionary. The other modules define
the rules for calls to participants, such as signing and how to distinguish a retry from a reused id.
"""
