"""The simulated nodes: raft.Node on a virtual event loop, network and disk. Start with node.py."""
