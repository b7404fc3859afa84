"""JsonMachine: a ready-made state machine. It is optional, and the runtime does not know it.

Members may run different programs: during an upgrade, or by mistake. One rule settles what happens then
(ADR 0041):

    A command takes effect only if it succeeds at a majority of the voters. Its caller is told nothing until
    that is decided. A member gives up its state only if a majority of the voters has independently reached
    another one: a copy is not a second opinion. Otherwise the operator chooses. Learners have no say.

machine.py has the public class, replica.py one member's state, and comparison.py the protocol between them.
"""
