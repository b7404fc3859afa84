"""Tests, in folders like those of the source. CONTRIBUTING.md lists them."""
