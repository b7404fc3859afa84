"""Demonstrations: a real cluster on this machine, a fault, and what its clients see meanwhile.

`quorumlog demo NAME` runs one. Each says what it does before it does it, shows live who answers, and leaves
one HTML file with a picture of what happened. Somebody who has never read about Raft should understand both.

    saga                             a distributed transaction that survives a crash. It writes no file
    three_phase                      three-phase commit, shown with a model and without a cluster
    commit_protocols                 that model
    patterns, patterns_page          what each pattern leaves behind, side by side, and the page that shows it
    outcomes, shop                   how that is found out: runs on the coordinator and in the model
    partition, failover, semisync    the scenarios: their steps, and what they show
    run                              the command: runs a scenario, and writes the report
    harness                          the harness of a scenario, and the checks of the clients' history
    clients                          the clients of the cluster, a `quorumlog_cli.testing.LocalCluster`
    screen                           the live output in the terminal
    record                           the recording: plain data, from which a report is made
    report, picture                  the HTML file
"""
