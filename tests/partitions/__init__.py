"""What a cluster guarantees when its network is cut: one test for each claim, on real processes.

    ./tests/run tests/partitions -v

The tests use only the fixture `quorumlog_cluster`, so you can copy them into your own project
(docs/raft/partition-tests.md). They need no root. Partitions under load and at random moments are in
tests/process, tests/cluster_simulator and tests/soak.
"""
