"""`quorumlog bench`, and the load generator that it shares with the programs in bench/ of the source tree.

    run               runs the rounds of `quorumlog bench` on temporary clusters, and cleans up
    plan              what it measures, and in which order
    suite             its measurements on one cluster
    results           their results, by round and in total
    comparison        the differences between them, and which are significant
    report            all this as text and as JSON
    chart             the results as an SVG image
    conditions        the machine, disk and versions of a measurement
    cpu               the CPU time of the measured processes
    driver            sends key-value requests over gRPC
    workload          which requests: operations, keys and values
    loops             when they are sent: closed and open loop
    figures           the options and results of one key-value measurement
    transactions      sends distributed transactions over HTTP, using `http1`
    idle_participant  the service that those transactions call
    histogram         latency percentiles in bounded memory

`transactions`, `http1` and `histogram` import only the standard library: the benchmark of DBOS uses them in
an environment that does not have our dependencies.
"""
