"""Several event loops use grpcio at once, and log nothing."""

import asyncio
import os
import subprocess
import sys

import pytest

from ngrpc.fallback.grpcio_loops import ignore_poller_errors
from tests.support import ROOT

PROGRAM = """
import asyncio, os, sys, threading, ngrpc, uvloop

arrived, may_answer, kept = threading.Event(), asyncio.Event(), []

async def echo(request, context):
    if request == b"late":
        arrived.set()
        await may_answer.wait()
    return request

async def leave_a_call(port):
    channel = ngrpc.insecure_channel(f"127.0.0.1:{port}")
    kept.extend([channel, channel.unary_unary("/test/Echo")(b"late"), asyncio.all_tasks()])
    await asyncio.to_thread(arrived.wait)

def close_a_loop_during_a_call(port):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(leave_a_call(port))
    loop.close()

async def call(port):
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        for _ in range(100):
            assert await channel.unary_unary("/test/Echo")(b"x") == b"x"

async def main():
    server = ngrpc.server()
    methods = {"Echo": ngrpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([ngrpc.method_handlers_generic_handler("test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    await asyncio.to_thread(close_a_loop_during_a_call, port)
    may_answer.set()
    await asyncio.gather(*(asyncio.to_thread(run, call(port)) for run in [asyncio.run, uvloop.run] * 2))
    os._exit(0)  # the abandoned call cannot be cleaned up

sys.modules[sys.argv[1]].run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_loops_in_several_threads(library: str) -> None:
    environment = os.environ | {"NGRPC": "grpcio"}
    command = [sys.executable, "-c", PROGRAM, library]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr


async def test_other_errors_reach_the_handler_of_the_application() -> None:
    loop, seen = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: seen.append(context))
    ignore_poller_errors()
    installed = loop.get_exception_handler()
    ignore_poller_errors()
    assert loop.get_exception_handler() is installed

    poller = "Exception in callback PollerCompletionQueue._handle_events()"
    harmless = [
        {"message": poller, "exception": BlockingIOError()},
        {"message": poller, "exception": RuntimeError("Event loop is closed")},
    ]
    others = [
        {"message": poller, "exception": RuntimeError("another")},
        {"message": "Exception in callback read()", "exception": BlockingIOError()},
    ]
    for context in harmless + others:
        loop.call_exception_handler(context)
    assert seen == others
