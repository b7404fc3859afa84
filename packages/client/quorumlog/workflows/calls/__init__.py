"""Calls of workflows, from a client or from another workflow: start, await, signal and cancel."""
