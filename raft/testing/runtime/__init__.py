"""The simulation with complete nodes (raft.Node). Begin with simulation.py."""
