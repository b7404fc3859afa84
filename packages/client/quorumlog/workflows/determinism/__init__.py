"""The checks that a replay does what the first run did, with the same data."""
