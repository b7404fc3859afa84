"""Fault injection: makes a running member drop or delay the messages on its links."""
