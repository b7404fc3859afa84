"""Executes transactions. Each node calls the participants of those that it has accepted."""
