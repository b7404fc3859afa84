"""Tests of installing: setup.sh, and the versions that pyproject.toml allows."""
