"""A worker: its lease, the workflows that it owns, and their suspension."""
