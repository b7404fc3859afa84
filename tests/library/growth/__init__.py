"""Each operation of a workflow, a saga and the outbox costs at most ten times as much at ten times the size.

Costs are counts of function calls on virtual time, so they do not depend on the machine.
"""
