"""Matches concurrent steps of one function with their recorded results, if a replay starts them in another
order.

These rules are released, since journals depend on them. Do not extend them: steps that start in a fixed
order, or have names of their own, need none of this.

    records.py           what siblings are, and what the journal records of them. Read this first
    groups.py            which recorded sibling a step of a replay is
    fingerprints.py      hashes of the values in a step's inputs; parts.py takes the inputs apart
    task_ids.py          the string that identifies a task
    task_differences.py  whether a step's arguments identify its task
"""
