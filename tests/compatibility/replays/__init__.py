"""Runs the same workflows on the libraries of earlier releases and on this one, and compares their effects.

programs.py      ordinary workflows, before and after a deploy
worker.py        a process that begins or finishes them
test_effects.py  the comparison, and the reason for each difference
"""
