"""Planted bugs: each is the real code with one mistake, and the simulator must find it.

Begin with catalog.py, the list of all of them.
"""
