"""Rolling upgrades: the previous release, built from the git history, runs beside the current code."""
