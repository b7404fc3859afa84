"""Long runs with real processes, as commands. design/long-runs.md lists them."""
