"""Runs of the simulator, and what is recorded of them. Begin with case.py."""
