"""Runs coordinators in one process, on virtual time, for tests and demos."""
