"""The release command, and the wheels that it builds."""
