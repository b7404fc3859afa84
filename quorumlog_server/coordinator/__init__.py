"""Runs the transaction coordinator in a server process, with its tokens, secrets and notifications."""
