"""Programs that gevent patches after their imports: python -m tests.library.greenlets.programs NAME."""

import asyncio
import os
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import nullcontext

import gevent
import greenlet
from gevent import monkey

from quorumlog.loops import start_loop
from quorumlog.process_lock import ProcessLock


def run(coroutine, loop):
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


def stop(loop, thread) -> None:
    loop.call_soon_threadsafe(loop.stop)
    thread.join()


def a_loop_runs_while_a_task_of_another_blocks() -> None:
    (first, _), (second, _) = start_loop("first"), start_loop("second")

    async def block() -> None:
        task = asyncio.current_task()
        assert run(asyncio.sleep(0, "done"), second) == "done"
        assert (asyncio.get_running_loop(), asyncio.current_task()) == (first, task)

    run(block(), first)
    assert asyncio._get_running_loop() is None


def a_loop_runs_inside_the_programs_own() -> None:
    async def main() -> None:
        own = asyncio.get_running_loop()
        assert run(asyncio.sleep(0, "done"), start_loop("inner")[0]) == "done"
        assert asyncio.get_running_loop() is own

    asyncio.run(main())


def a_loop_closes_only_its_own_generators() -> None:
    async def count() -> AsyncIterator[int]:
        yield 1
        yield 2

    async def step() -> int:
        return await anext(numbers)

    (first, _), second, numbers = start_loop("first"), start_loop("second"), count()
    assert run(step(), first) == 1
    stop(*second)
    assert run(step(), first) == 2


def loops_leave_no_tracer_in_whatever_order_they_end() -> None:
    for each in [start_loop("loop") for _ in range(3)]:
        stop(*each)
    assert greenlet.gettrace() is None


def a_forked_child_does_not_run_its_parents_loops() -> None:
    from kvstore.client.loop_thread import LoopThread
    from quorumlog.workflows.runtime import background

    (reader, writer), turns = os.pipe(), []
    loops = LoopThread(nullcontext())._loop, background._LOOP.get()

    async def watch() -> None:
        loop = asyncio.get_running_loop()
        loop.add_reader(reader, lambda: turns.append(loop.remove_reader(reader)))

    for loop in loops:
        run(watch(), loop)
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0
        for loop in loops:
            run(asyncio.sleep(0), loop)
    else:
        os.write(writer, b".")
        gevent.socket.wait_read(reader)
        background.call(asyncio.sleep(0))
        assert not turns


LOCK = ProcessLock()


def a_lock_from_before_the_patch_excludes_greenlets() -> None:
    order = []

    def hold(number: int) -> None:
        with LOCK.get():
            order.append(number)
            gevent.sleep(0)
            order.append(number)

    gevent.joinall([gevent.spawn(hold, number) for number in range(2)])
    assert order == [0, 0, 1, 1]


def a_worker_can_look_for_blocked_threads() -> None:
    from quorumlog.workflows.introspection.tasks import blocked_threads

    assert blocked_threads(threading.Condition.wait) == {}


if __name__ == "__main__":
    with LOCK.get():
        monkey.patch_all()
    globals()[sys.argv[1]]()
