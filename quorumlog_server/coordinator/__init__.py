"""Runs the coordinator of transactions in a server process, with its tokens, secrets and notifications."""
