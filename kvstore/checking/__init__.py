"""Checkers for histories: records of the requests that clients sent to a cluster, and its responses.

This package imports nothing from the store: a checker that shared the store's code would share its bugs.
"""
