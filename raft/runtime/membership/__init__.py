"""Membership changes and leadership transfers.

Read group.py first: it acts on what the core reports. members.py has the members and their addresses,
changes.py and transfers.py hold the callers that wait for a change or a new leader, and first_vote.py decides
when a member that has just started may vote.
"""
