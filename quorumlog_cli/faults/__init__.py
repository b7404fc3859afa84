"""Fault injection: how a running member is told to cut, slow or lose messages on its links."""
