"""JsonMachine: a ready-made state machine. It is optional, and the runtime does not know it.

Members may run different programs: during an upgrade, or by mistake. One rule settles what happens then
(ADR 0041):

    A command takes effect only if it succeeds at a majority of the voters. Its caller is told nothing until
    that is decided. A member gives up its state only if a majority of the voters has independently reached
    another one: a copy is not a second opinion. Otherwise the operator chooses. Learners have no say.

machine.py        the public class
replica.py        one member's copy of the state: applies commands, rolls back, and saves
switch.py         when a cluster begins to roll back refused commands
encoding.py       the state as JSON, including the types that JSON lacks
defaultdicts.py   keeps lookups from changing the state
files.py          the image of the state, and the other files of its directory
outcomes.py       which commands succeeded, and which failed
votes.py          how the voters decide on outcomes. Pure functions
vote_files.py     a member's vote on disk
held_results.py   results that wait for that decision
digest.py         the hash of a state, computed in steps
digest_rounds.py  when members hash their states
digest_history.py whether a state is a copy, and which voters dispute it
voter_versions.py which versions a learner may propose
peer.py           another member's latest report
comparison.py     exchanges votes and digests, and takes a member that differs out of service
"""
