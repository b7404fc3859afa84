"""The coordinator's persistent state, and the interface to the key-value store that holds it."""
