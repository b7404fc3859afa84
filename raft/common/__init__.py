"""Building blocks that both the runtime and semi-sync use."""
