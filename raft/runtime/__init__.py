"""Runs a member of a Raft group: the event loop around the core, and the callers that wait for its results.

Read node.py first, which has the public methods, and then driver.py, which has the loop.
"""
