"""Tracks this node's proposals from `Node.propose` to their results. Read table.py first."""
