"""Executes transactions. Each node calls the participants of the transactions that it accepted."""
