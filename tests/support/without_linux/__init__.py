"""Runs Python programs without what only Linux has. sitecustomize.py does that."""

from pathlib import Path

WITHOUT_LINUX = {"PYTHONPATH": str(Path(__file__).parent)}
"""Add this to the environment of a process. Its children inherit it."""
