"""Replaces what the product gets from the operating system, so that a run depends only on its seed.

Only simulated processes get the replacements. Other callers, such as pytest's threads, get the originals.
"""

import asyncio
import errno
import fcntl
import gc
import os
import pkgutil
import random
import socket
import stat
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from unittest import mock

import bcrypt
import grpc.aio

import ngrpc
from kvstore.storage import plyvel
from ngrpc.sockets import forks
from raft.storage import last_append
from tests.cluster_simulator.world import sockets
from tests.cluster_simulator.world.disk import FREE_BYTES
from tests.cluster_simulator.world.loop import PROCESS, Task

UNIX_S = 1_800_000_000
PACKAGES = ("ngrpc", "raft", "kvstore", "coordinator", "quorumlog")
IMPORTED_LATE = ("quorumlog_server.member.backend",)

KEPT_IN_SETS = (
    "coordinator.participants.connections._Connection",
    "coordinator.clocks.timeouts.Timeout",
    "kvstore.server.requests.leader_monitor._Stream",
    "ngrpc.http_server.connection.Connection",
    "ngrpc.rpc.link.Link",
    "ngrpc.rpc.server.ProtocolDetector",
    "raft.transport.grpc_pipe._OutboundPipe",
)
"""The order of such a set would depend on addresses in memory."""


def _now_s(*_):
    return PROCESS.get().loop.now_s


CLOCKS = {
    "monotonic": _now_s,
    "perf_counter": _now_s,
    "clock_gettime": _now_s,
    "time": lambda: UNIX_S + _now_s(),
    "time_ns": lambda: UNIX_S * 10**9 + round(_now_s() * 1e9),
}


def _free_bytes():
    disk = PROCESS.get().disk
    return disk.free_bytes if disk else FREE_BYTES


def _statvfs(path):
    return os.statvfs_result((1, 1, FREE_BYTES, _free_bytes(), _free_bytes(), 0, 0, 0, 0, 255))


def _allocate(descriptor, offset, size):
    if offset + size > os.fstat(descriptor).st_size:
        if size > _free_bytes():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.ftruncate(descriptor, offset + size)


def _pwrite(descriptor, data, offset, pwrite=os.pwrite):
    if disk := PROCESS.get().disk:
        disk.note_write(descriptor, offset, len(data))
    return pwrite(descriptor, data, offset)


def _write(descriptor, data, write=os.write):
    if (disk := PROCESS.get().disk) and stat.S_ISREG(os.fstat(descriptor).st_mode):
        disk.note_write(descriptor, os.lseek(descriptor, 0, os.SEEK_CUR), len(data))
    return write(descriptor, data)


def _sync(descriptor):
    if disk := PROCESS.get().disk:
        disk.note_sync(descriptor)


def _flock(descriptor, operation, flock=fcntl.flock):
    flock(descriptor, operation)
    locked = os.fstat(descriptor)

    def unlock():
        with suppress(OSError):  # it may be closed by now
            if os.path.samestat(locked, os.fstat(descriptor)):
                flock(descriptor, fcntl.LOCK_UN)

    PROCESS.get().resources[descriptor] = unlock


def _open_database(*arguments, open_database=plyvel.DB, **options):
    process, database = PROCESS.get(), open_database(*arguments, **options)
    process.resources[id(database)] = database.close  # that flushes nothing
    if process.disk:
        process.disk.databases.append(database)
    return database


def _seed(generator, value=None, seed=random.Random.seed):
    seed(generator, random.getrandbits(64) if value is None else value)


REPLACEMENTS = (
    *((time, name, clock) for name, clock in CLOCKS.items()),
    (os, "urandom", random.randbytes),
    (random, "_urandom", random.randbytes),
    (random.Random, "seed", _seed),
    (bcrypt, "gensalt", lambda cost: b"$2b$04$" + b"." * 22),
    (socket, "socket", sockets.Socket),
    (socket, "getaddrinfo", sockets.getaddrinfo),
    (os, "statvfs", _statvfs),
    (os, "posix_fallocate", _allocate),
    (os, "pwrite", _pwrite),
    (os, "write", _write),
    (os, "fsync", _sync),
    (os, "fdatasync", _sync),
    (fcntl, "flock", _flock),
    (plyvel, "DB", _open_database),
    (last_append, "_boot_id", lambda: b"%036d" % PROCESS.get().disk.boots),
    (ThreadPoolExecutor, "submit", lambda *job: PROCESS.get().loop.run_in_executor(*job)),
)


def _either(original, replacement):
    def call(*arguments, **options):
        return (original if PROCESS.get() is None else replacement)(*arguments, **options)

    return call


@cache
def _bound_clocks():
    """Return patches for the clocks that the product has imported by name, or made default arguments."""
    clocks = {id(real := getattr(time, name)): _either(real, clock) for name, clock in CLOCKS.items()}
    for name in IMPORTED_LATE:
        pkgutil.resolve_name(name)
    patches = []
    for module in [module for name, module in sys.modules.items() if name.startswith(PACKAGES) and module]:
        namespaces = [vars(module)]
        for init in (each.__init__ for each in vars(module).values() if isinstance(each, type)):
            namespaces.append(getattr(init, "__kwdefaults__", None) or {})
            if any(id(each) in clocks for each in getattr(init, "__defaults__", None) or ()):
                defaults = tuple(clocks.get(id(each), each) for each in init.__defaults__)
                patches.append(mock.patch.object(init, "__defaults__", defaults))
        for names in namespaces:
            if found := {name: clocks[id(each)] for name, each in names.items() if id(each) in clocks}:
                patches.append(_Rebinding(names, found))
    return patches


class _Rebinding:
    """Like mock.patch.dict, but keeps other changes, such as those of a module's variables."""

    def __init__(self, names, replacements):
        self._names, self._replacements = names, replacements
        self._originals = {name: names[name] for name in replacements}

    def __enter__(self):
        self._names.update(self._replacements)

    def __exit__(self, *_):
        self._names.update(self._originals)


@contextmanager
def simulated_system(seed):
    tempfile.gettempdir()  # only its first call draws random numbers
    numbered = {}

    def number_of(instance):
        return numbered.setdefault(id(instance), (len(numbered), instance))[0]

    with ExitStack() as stack:
        for patch in _bound_clocks():
            stack.enter_context(patch)
        kinds = Task, asyncio.Event, asyncio.Timeout, *map(pkgutil.resolve_name, KEPT_IN_SETS)
        for owner, name, replacement in (*REPLACEMENTS, *((kind, "__hash__", number_of) for kind in kinds)):
            stack.enter_context(mock.patch.object(owner, name, _either(getattr(owner, name), replacement)))
        stack.enter_context(  # for clients that are written for grpcio
            mock.patch.multiple(
                grpc.aio, insecure_channel=ngrpc.insecure_channel, AioRpcError=ngrpc.AioRpcError
            )
        )
        stack.enter_context(mock.patch.dict(forks._sockets))  # or a socket keeps the whole run in memory
        stack.callback(random.setstate, random.getstate())
        random.seed(seed)
        gc.disable()  # finalizers cancel calls and close generators
        stack.callback(gc.enable)
        yield
