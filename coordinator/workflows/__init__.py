"""The coordinator's side of workflows: their journals, and who owns them. Workers run the functions.

`requests.py` is the entry point. The state machine itself is in `quorumlog._protocol`. design/workflows.md
has the design.
"""
