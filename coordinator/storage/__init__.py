"""The state of the coordinator in a key-value store, and the interface to that store."""
