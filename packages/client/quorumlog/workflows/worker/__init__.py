"""A worker: a process that claims workflows from the coordinator and executes them."""
