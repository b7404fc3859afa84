"""The simulated nodes: the real code on a virtual clock, network and disk.

Begin with node.py, which says what the two kinds are and has their shared code.
"""
