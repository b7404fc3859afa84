"""The deterministic environment of a simulation: a virtual clock, event loop, network and disk."""
