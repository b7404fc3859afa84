"""Benchmarks. They report figures, and never pass or fail on speed.

The load generator is in `quorumlog_cli.bench`, because `quorumlog bench` uses it too.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
"""The checkout that is measured."""
