"""The checkers, which observe a cluster and raise Violation. Read invariants.py first."""
