"""The clocks that all nodes share, and the timeouts of one node."""
