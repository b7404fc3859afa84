"""Every feature, under every ack policy, in every condition of a cluster in two sites, on virtual time.

    cluster.py       real members on the machines of tests/cluster_simulator, with their default timing
    conditions.py    what happens to the cluster
    features.py      what clients do meanwhile, and what they may be told
    planted_bugs.py  bugs that these tests must find

A new feature or condition meets all the others as soon as it is in its list. Faults are scripted here, so
that a test can tell how long something may take. tests/cluster_simulator has random ones.
"""
