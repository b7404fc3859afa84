"""The `quorumlog check-deploy` command, which replays a service's open workflows against new code.

No steps are run. Replays take place in *replayers*: child processes that import the service.

Python runs a function's `finally` and `__exit__` on cancellation or garbage collection. To avoid that, a
replayer keeps its workflows alive and calls `os._exit` once it holds too many. A new replayer then continues.
"""
