"""Fault injection: each seed draws a profile, which determines the faults of its run.

Begin with profile.py. injector.py carries out most of it.
"""
