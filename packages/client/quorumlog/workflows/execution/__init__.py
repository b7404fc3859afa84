"""The execution of one workflow under one claim, until it ends, is suspended or halts.

`execution.py` drives it. It executes steps through `attempts.py`, and compensates them through `rollback.py`.
All three work on `state.py`.
"""
