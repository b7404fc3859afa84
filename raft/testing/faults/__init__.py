"""Fault injection. Each seed draws a fault profile (profile.py), which injector.py executes."""
