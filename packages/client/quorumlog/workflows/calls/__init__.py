"""Calls of workflows: start, await, signal and cancel.

`service_client.py` sends them from any process. If the caller is itself a workflow, `child_calls.py` records
them in its journal first.
"""
