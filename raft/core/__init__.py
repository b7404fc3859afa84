"""The Raft protocol as a pure state machine: no I/O and no clock. Randomness is passed in.

Read raft.py first: it follows the paper's Figure 2. ready.py is the contract with the code that drives the
core, and raw_node.py has the only class that the driver calls.
"""
