"""Writes a scenario that needs a runner of its own as a plain asynchronous test."""

import inspect
from functools import partial, wraps


def run_by(run, given=1):
    """Decorate an async test to be run by `run(test)`, which passes it its first `given` arguments. The
    others are pytest's."""

    def decorate(case):
        @wraps(case)
        def test(**others):
            run(partial(case, **others))

        test.__signature__ = inspect.Signature([*inspect.signature(case).parameters.values()][given:])
        return test

    return decorate
