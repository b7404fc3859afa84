"""Calls that are recorded with their answers, so that `quorumlog check-history` can judge them.

rpc       single attempts, on plain gRPC channels
messages  turns protobuf messages into the requests and results of a history
calls     makes the calls of a history, and records their outcomes
"""
