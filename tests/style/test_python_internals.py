"""The files of the library that a new Python can break. Check these first on each new version.

The library runs in users' processes, and allows every future Python. These files depend on frames, code
objects, the garbage collector or asyncio's private names, none of which is a stable interface.
"""

from tests.style import rules
from tests.support import ROOT

LIBRARY = "packages/client/quorumlog/"
FILES = {
    # asyncio's private names
    "deploy_check/dry_run.py": "abandons a task in the middle, and runs its loop in another thread",
    "gevent_loops.py": "hides the running loop and its task from other greenlets",
    "testing/io_loop.py": "takes over the test's running loop, with its selector and its timers",
    "testing/virtual_loop.py": "replaces the selector and the clock of an event loop",
    "workflows/introspection/tasks.py": "finds what a task awaits, also in bytecode",
    # The garbage collector
    "workflows/introspection/shared_state.py": "finds the objects that outlive a workflow",
    "workflows/introspection/snapshots.py": "finds what an object refers to",
    # Frames and code objects
    "databases/outages.py": "finds the module that has raised an error",
    "deploy_check/tracebacks.py": "finds the line at which a workflow stands",
    "frameworks/calls.py": "looks through decorators, and reads the names that annotations use",
    "frameworks/dependencies.py": "looks through decorators",
    "outbox/consumer/attempts.py": "finds where a consumer has raised an error",
    "projects.py": "finds where an import has failed",
    "testing/simulation.py": "finds the module of a workflow",
    "tracing.py": "names the frames of an error for a span",
    "values/codec.py": "names the validator that has raised an error",
    "values/signatures.py": "resolves annotations in the function's module",
    "workflows/introspection/functions.py": "reads closures, and the names and literals in code",
    "workflows/introspection/lines.py": "finds the line of a halt, and whether a logger reads an error",
    "workflows/introspection/reloaders.py": "recognizes a reloader by its stack",
}


def test_the_list_has_exactly_the_files_that_use_internals():
    sources = rules.read_tree(ROOT / LIBRARY)
    assert {each.path for each in sources if each.is_python and any(rules.python_internals(each))} == {*FILES}
