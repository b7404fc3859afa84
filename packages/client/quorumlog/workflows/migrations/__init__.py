"""The code that reads only old stored forms: those of workflows that began without a journal.

legacy.py          converts their outcomes and their mailbox into entries
legacy_replay.py   replays these entries
"""
