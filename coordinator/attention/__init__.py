"""Finds the transactions that need an operator, and sends notices about them."""
