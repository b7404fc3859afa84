"""`quorumlog coordinator`: the coordinator in a process of its own, with its records in an existing etcd.

flags        its settings
process      its start and its end
etcd_view    the members of etcd, and their alarms
monitor      /health, /livez, /readyz and /metrics
"""
