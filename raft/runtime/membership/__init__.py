"""Membership changes and leadership transfers. Read group.py first: it acts on what the core reports."""
