"""Demonstrations: a real cluster on this machine, a fault, and what its clients are told meanwhile.

`quorumlog demo NAME` runs one. Each says what it does before it does it, shows live who answers, and leaves
one HTML file with a picture of what happened. Somebody who has never read about Raft should understand both.

    saga                             a story about a distributed transaction. It leaves no file
    three_phase                      a story about three-phase commit, told with a model and without a cluster
    commit_protocols                 that model
    patterns, patterns_page          what each pattern leaves behind, side by side, and the page that shows it
    outcomes, shop                   how that is found out: runs on the coordinator and in the model
    partition, failover, semisync    the stories: what is done, in which order, and what that shows
    run                              the command: tells a story, and writes the report
    stage                            what a story is told with, and the verdict on what clients were told
    nodes, clients                   the cluster, and who asks it
    scratch                          files that a demonstration does not leave behind
    screen                           what is seen meanwhile
    record                           what was seen: plain data, all that a report is made of
    report, picture                  the HTML file
"""
