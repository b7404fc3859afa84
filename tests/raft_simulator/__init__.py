"""Simulations of hosts that start empty, rejoin or are copied. They build on raft/testing."""
