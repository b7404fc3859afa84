"""The coordinator's side of workflows: journals and their ownership. Workers run the functions.

`requests.py` is the entry point. The state machine is in `quorumlog._protocol`. See design/workflows.md.
"""
