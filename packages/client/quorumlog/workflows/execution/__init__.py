"""The execution of one workflow under one claim, until it ends, is suspended or halts.

`execution.py` drives the execution, using `attempts.py` to run steps and `rollback.py` to compensate them.
All three operate on the state in `state.py`.
"""
