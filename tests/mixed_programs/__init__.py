"""The simulator of members that run different programs: real nodes on virtual time.

A seed determines the cluster, the calls, and when members are killed, cut off and given another program. A
ledger of what the callers were told judges every read.

    python -m tests.mixed_programs --seeds 0:500
"""
