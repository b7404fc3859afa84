"""What the ready-made state machines, RowMachine and JsonMachine, share. The runtime does not depend on it.

Members may run different programs: during an upgrade, or by mistake. One rule settles what happens then
(ADR 0041):

    A command takes effect only if it succeeds at a majority of the voters. The caller gets no result until
    that is decided. A member discards its state only if a majority of the voters has independently reached
    a different state; copies do not count. Otherwise the operator chooses. Learners do not vote.

machine.py has the base of the public classes, replica.py that of one member's state, and comparison.py the
protocol between the members.
"""
