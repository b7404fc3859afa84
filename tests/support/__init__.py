"""Code that the tests of more than one package share.

A helper that the tests of a single package need stays beside them. No test module imports another.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
"""The top of the source tree."""
