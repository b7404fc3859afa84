"""Calls to workflows from any process or from another workflow: start, await, signal and cancel."""
