"""Demos that inject a fault into a real local cluster, and show what its clients observe.

`quorumlog demo NAME` runs a demo. It announces each step, shows live which nodes respond, and writes an HTML
report with a timeline. Both should make sense to a reader who knows nothing about Raft.

The entry point is `run`. The scenarios `partition`, `failover` and `semisync` share `harness`. `saga`,
`three_phase` and `patterns` are about distributed transactions.
"""
