"""Runs real members in networks that are really cut. tests/lab/README.md lists the cases."""
