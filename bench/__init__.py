"""Benchmarks. They assert nothing about speed: people judge the figures.

The load generator is in `quorumlog_cli.bench`, because `quorumlog bench` uses it too.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
"""The checkout that is measured."""
