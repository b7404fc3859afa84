"""The operations behind the methods of `Run`: steps, and the concurrent branches in which they run."""
