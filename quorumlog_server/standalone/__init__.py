"""The process of `quorumlog coordinator`: a standalone coordinator with its records in an existing etcd."""
