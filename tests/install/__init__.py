"""Tests of installing: setup.sh, and the first run on other systems."""
