"""Sockets: parsing addresses, dialling, listening, and identifying the peer."""
