"""Runs the same programs with the previous release and with the checkout, and compares their effects.

__main__.py         the command that compares the two. release.sh runs it
applications/       short programs as users write them
programs.py         ordinary workflows, before and after a deploy
worker.py           a process that begins or finishes them
effects.py          takes them through restarts and deploys
runs.py             runs the applications and the workflows with one version
comparison.py       judges two runs by the changelog
test_effects.py     compares the effects of the workflows, also after recorded journals of every release
"""
