"""Runs a member of a Raft group: the event loop around the core, and the callers that wait for its results.

node.py        every public method of `Node`. Read this first
driver.py      the loop around the core; inbox.py has the input of its next turn
parts.py       opens the data directory, the log and the network; components.py builds the rest on them
proposals/     a write, until its caller has the result; on its way are log_writer.py and applier.py
reads.py       a linearizable read
waiters.py     how the caller of either gets the outcome
snapshots/     sending and installing snapshots, and compacting the log
membership/    joining, and changes of the members or the leader
status.py      what `Node.status` reports
shutdown.py    a graceful stop, and the stop after a fatal error
"""
