"""The checks that a replay does what the first run did, with the same data.

`comparison.py` applies them: `inputs.py` takes a step's data apart, `fingerprints.py` hashes it, and
`divergence.py` decides what a difference means. `mutations.py` notices a step that changes the workflow's
objects, and stops every replay at such a step.
"""
