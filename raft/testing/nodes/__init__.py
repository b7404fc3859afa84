"""The simulated nodes: raft.Node on a virtual event loop, network and disk. Begin with node.py."""
