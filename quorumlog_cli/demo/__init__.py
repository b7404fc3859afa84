"""Demonstrations: a real cluster on this machine, a fault, and what its clients see meanwhile.

`quorumlog demo NAME` runs one. Each says what it does before it does it, shows live who answers, and leaves
one HTML file with a picture of what happened. Somebody who has never read about Raft should understand both.

Begin with `run`. The scenarios `partition`, `failover` and `semisync` share `harness`. `saga`, `three_phase`
and `patterns` are about distributed transactions.
"""
