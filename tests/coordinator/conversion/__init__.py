"""Workflows that were left at any point without a journal, and that a worker resumes.

    programs.py       workflows of many shapes
    stage.py          a coordinator in memory, and the service that the workflows call
    recorded.jsonl    what workers of release 0.3.0 did with each program

The recording cannot be repeated, so the programs must keep their steps. It has a line for each, with these
entries. A write maps keys below the coordinator's prefix to their values, or to null for a delete.

    [virtual time, "call", gid, name, step id, op, whether it is refused]
    [virtual time, "act", [send or cancel, event], writes]
    [virtual time, the worker's request, some of its fields, writes]
"""
