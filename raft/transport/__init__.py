"""Carries messages and snapshots between members.

Read interface.py first: it is the contract with the runtime. grpc_transport.py implements it on the real
network, and memory_network.py inside one process.
"""
