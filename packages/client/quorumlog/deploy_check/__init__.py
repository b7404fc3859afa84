"""`quorumlog check-deploy`: replays a service's open workflows with the code at hand, and runs no step.

    the command's process       a replayer: a child process that imports the service
    --------------------------  ------------------------------------------------------------------------
    command    the arguments    replayer    takes one workflow after the other, and times each
    supervisor runs replayers   journals    reads the workflows from the coordinator
    report     the output       dry_run     the real `Execution`, up to where it would have an effect
                                isolation   keeps the service's own workers and clients from having one
                                freezing    stops a workflow for good, without unwinding it
                                places      finds the line of the service at which a workflow is

Python runs a function's `finally` and `__exit__` when it is cancelled or collected. So a replayer keeps every
workflow that it has replayed, and ends with `os._exit` once it has many. The next one goes on from there.
"""
