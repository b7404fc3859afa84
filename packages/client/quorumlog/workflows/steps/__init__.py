"""What the methods of `Run` ask for: steps, and the concurrent branches in which they run.

`step.py` says what a step does, and `invocations.py` calls its function. `branches.py` gives steps their ids,
and `forks.py` runs branches side by side.
"""
