"""The server processes: a cluster member, and a coordinator on an existing etcd.

This package assembles `raft`, `kvstore` and `coordinator` into programs. The commands that run them,
`quorumlog serve` and `quorumlog coordinator`, are in `quorumlog_cli`.
"""
