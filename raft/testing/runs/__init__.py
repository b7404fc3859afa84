"""What is recorded of a run: its counters, and its trace."""
