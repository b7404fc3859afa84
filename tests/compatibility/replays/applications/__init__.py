"""Short programs as users write them. Each prints what it was told, and its effects.

A program runs in an empty directory, and finds its member by QUORUMLOG_ENDPOINTS and QUORUMLOG_COORDINATOR.
It may listen on PORT, and at the three addresses in PEERS. Other programs have used the member before, so it
needs keys and ids of its own.

It must print the same in every run: no times, ports, revisions or generated ids. Of an error it prints what a
handler acts on, and not the wording. It catches only the errors that it expects, and ends with status 0.
Never adapt a program to a later release.
"""
