"""The files in a data directory other than the log and the store."""
