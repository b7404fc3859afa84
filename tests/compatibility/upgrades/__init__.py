"""Rolling upgrades: earlier releases, from the history of the project, run beside the current code."""
