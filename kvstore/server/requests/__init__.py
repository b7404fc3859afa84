"""The stages of a request on its way to the log: authorization, admission, batching and timeouts.

Handlers reach all of this through `context.ApiContext`.
"""
