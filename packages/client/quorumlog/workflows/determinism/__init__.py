"""Checks that a replay executes the same steps as the first run, with the same data.

`comparison.py` applies the checks: `inputs.py` decomposes a step's data, `fingerprints.py` hashes it, and
`divergence.py` decides how to handle a difference. `mutations.py` detects a step that mutates the workflow's
objects, and stops every replay at that step.
"""
