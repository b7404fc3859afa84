"""Tests that run real processes and inject faults. tests/support/cluster has the helpers."""
