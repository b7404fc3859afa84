"""Finds out what is wrong with a cluster, or with the data of a stopped member, and what to do about it."""
