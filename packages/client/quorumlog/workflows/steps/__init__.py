"""What the methods of `Run` ask for: steps, and the concurrent branches that they run in."""
