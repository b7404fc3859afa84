"""Serialization: how arguments, results and exceptions are stored and restored."""
