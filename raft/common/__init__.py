"""Building blocks that both the runtime and semi-sync use.

plugins.py    how optional features take part in the driver's loop
deadlines.py  a timer wheel for pending calls
origin.py     the prefix by which a node finds the caller of an applied command
"""
