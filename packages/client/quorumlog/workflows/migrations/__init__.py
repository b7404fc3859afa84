"""The code that reads only old stored forms.

`legacy.py` converts what a workflow without a journal has stored into entries, and `legacy_replay.py` replays
these. `old_steps.py` compares steps with entries that have no fingerprint, by `digests.py`.
"""
