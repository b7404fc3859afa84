"""The command `quorumlog check-deploy`, which replays a service's open workflows with new code.

It runs no step. The replays happen in *replayers*: child processes that import the service.

Python runs a function's `finally` and `__exit__` when it is cancelled or collected. So a replayer keeps every
workflow that it has replayed, and ends with `os._exit` once it has many. The next one goes on from there.
"""
