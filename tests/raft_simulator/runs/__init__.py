"""Runs of the simulator, as the command line needs them. Begin with case.py."""
