"""Workflows that a worker of release 7a785aa has left at any point, and that a current worker resumes.

    programs.py       workflows of many shapes, which run with either library
    stage.py          a coordinator in memory, and the service that the workflows call
    record.py         runs the programs with the library of 7a785aa, and writes `recorded.jsonl`
    recorded.jsonl    each write and each call of that library, with its virtual time

After changing a program, run `python -m tests.coordinator.conversion.record` in a clone with its history.
"""
