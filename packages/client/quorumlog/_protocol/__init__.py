"""What the library and the coordinator must agree on. It is private, and needs only the standard library.

Begin with `entries.py`, `state.py` and `machine.py`: the protocol of workflows, without I/O. The coordinator
runs it on its store, and `quorumlog.testing` on a dictionary. The other modules have the rules for calls to
participants, such as how they are signed, and how a retry is told from another use of the same id.
"""
