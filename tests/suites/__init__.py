"""The named suites of `./tests/run --suite NAME`, `--all` and `--changed`.

table     the suites: their tests, what they need, and which sources affect them
changed   the suites that a change affects
runner    runs suites, and prints their results
results   what a run leaves in .test-results, so that it can be resumed
plugin    the options with which pytest runs a suite
"""
