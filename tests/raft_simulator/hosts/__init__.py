"""Simulations of hosts that start empty (joins.py), rejoin (rejoins.py) or are copied (copies.py)."""
