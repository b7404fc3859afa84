"""Pipes over gRPC: each is a separate call on a dedicated connection.

After the handshake, each gRPC message is one pipe frame, and an empty frame marks the end of the sender's
data. gRPC's own end-of-stream is not enough. A reading server sees the same end whether the client finished
or was killed, usually before any other sign of failure. And a client that writes after the call has ended
loses the server's earlier messages and its status.

Each end therefore has a reader task, which buffers frames up to the Inbox limits and detects the end
immediately. Beyond those limits, gRPC flow control applies backpressure.

    the block ends normally   empty frame ->   the other end's serve_pipe gets None, and returns
                              <- empty frame   then the call ends
    serve_pipe returns        <- empty frame   `receive` returns None; `send` raises; the block ends
                              empty frame ->   then the call ends
    anything else             the call is cancelled, or aborted with a status: PipeBroken at both ends
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import ngrpc
from raft.core.errors import MemberRemoved, RaftError
from raft.core.types import NodeId
from raft.transport import codec
from raft.transport.handshake import Call, Context, Handshaker, StreamFailed, reason_of
from raft.transport.interface import IdentityRefused, Peer, Pipe, PipeBroken, TransportHandler
from raft.transport.options import PIPE_PATH, TransportOptions, open_channel
from raft.transport.pipe import CLOSED, PIPE_END_TIMEOUT_S, PIPES_PER_MEMBER_MAX, Inbox, check_frame

logger = logging.getLogger(__name__)

_END: Final = b""

_CAUSE_CHARS_MAX: Final = 1000
"""Length limit for the reason sent to the other end, which travels in a header."""

STOPPED: Final = "this member is stopping"

GRPC_ERRORS: Final = (ngrpc.RpcError, ngrpc.BaseError, asyncio.InvalidStateError)


class GrpcPipe:
    """One end of a pipe, after the handshake. `stream` is the gRPC call at the client, and the context at the
    server."""

    def __init__(self, stream: Call | Context, name: str) -> None:
        self._stream = stream
        ngrpc.write_through(stream)
        self._sending = asyncio.Lock()
        self._abort_cause: str | None = None
        self.inbox = Inbox()
        self._reader = asyncio.create_task(self._read(), name=f"raft pipe {name}")

    async def send(self, frame: bytes) -> None:
        check_frame(frame)
        async with self._sending:
            if self.inbox.check_may_send():
                await self._write(frame)
            else:
                await asyncio.sleep(0)

    async def receive(self) -> bytes | None:
        return await self.inbox.get()

    async def end(self) -> None:
        """Signal a normal close, and wait for the other end to close too. Raises PipeBroken, TimeoutError."""
        self.inbox.discard()
        async with asyncio.timeout(PIPE_END_TIMEOUT_S):
            async with self._sending:
                if self.inbox.cause is not None:
                    raise PipeBroken(self.inbox.cause)
                await self._write(_END)
            await self.inbox.wait_end()

    def abort(self, cause: str) -> bool:
        """Break this end with `cause`. Return whether its task may be cancelled, which is unsafe during a
        write: gRPC cannot cancel a write, and would send no status. `send` raises once the write completes.
        """
        self._abort_cause = cause
        self.inbox.break_(cause)
        return not self._sending.locked()

    async def close(self) -> None:
        """Release everything except the call. Never raises. May be called twice."""
        self.inbox.break_(CLOSED)
        self._reader.cancel()
        await asyncio.wait([self._reader])

    async def _write(self, data: bytes) -> None:
        cancels = _cancel_count()
        try:
            await self._stream.write(data)
        except GRPC_ERRORS as error:
            self.inbox.break_(reason_of(error))
            raise PipeBroken(self.inbox.cause) from error
        except asyncio.CancelledError:
            self.inbox.break_("a send was cancelled halfway")
            if _cancel_count() > cancels:
                raise
            raise PipeBroken(self.inbox.cause) from None
        if self._abort_cause is not None:
            raise PipeBroken(self._abort_cause)

    async def _read(self) -> None:
        cause = "the other end is gone"
        try:
            while True:
                await self.inbox.wait_room()
                frame = await self._stream.read()
                if not isinstance(frame, bytes):
                    break
                if frame == _END:
                    self.inbox.end()
                    return
                self.inbox.put(frame)
        except PipeBroken:
            return
        except GRPC_ERRORS as error:
            cause = reason_of(error)
        finally:
            # Also runs on CancelledError, which is how gRPC reports a cancelled call.
            if not self.inbox.ended:
                self.inbox.break_(cause)


class _OutboundPipe:
    """An outgoing pipe, tracked from before its handshake."""

    def __init__(self, node_id: NodeId, channel: ngrpc.Channel) -> None:
        self.node_id = node_id
        self.channel = channel
        self.call: Call = channel.stream_stream(PIPE_PATH, None, None)(None)
        self.handshake: asyncio.Task[codec.HandshakeReply] | None = None
        """A separate task, because cancelling an unconnected call does not wake the task that awaits it."""
        self.pipe: GrpcPipe | None = None
        self.cause = STOPPED

    def break_(self, cause: str) -> None:
        self.cause = cause
        if self.pipe is not None:
            self.pipe.inbox.break_(cause)
        elif self.handshake is not None:
            self.handshake.cancel()
        self.call.cancel()


class PipeDialler:
    """The pipes that this member opens."""

    def __init__(self, handshaker: Handshaker, options: TransportOptions) -> None:
        self._handshaker = handshaker
        self._options = options
        self._address_cursors: dict[NodeId, int] = {}
        self._open: set[_OutboundPipe] = set()
        self._stopped = False

    @asynccontextmanager
    async def open(self, peer: Peer, handler: TransportHandler) -> AsyncIterator[Pipe]:
        if self._stopped:
            raise PipeBroken(f"no pipe to {peer}: {STOPPED}")
        cursor = self._address_cursors.get(peer.node_id, 0)
        self._address_cursors[peer.node_id] = cursor + 1
        address = peer.addresses[cursor % len(peer.addresses)]
        async with open_channel(address, self._options) as channel:
            dialled = _OutboundPipe(peer.node_id, channel)
            self._open.add(dialled)
            try:
                await self._shake_hands(dialled, peer, address, handler)
                dialled.pipe = GrpcPipe(dialled.call, f"to {peer.node_id:x}")
                yield dialled.pipe
                await _end(dialled.pipe, dialled.call)
            finally:
                self._open.discard(dialled)
                # Without this, closing the channel would wait for the call.
                dialled.call.cancel()
                if dialled.pipe is not None:
                    await dialled.pipe.close()

    def forget(self, node_id: NodeId, cause: str) -> None:
        """Break every pipe to `node_id`."""
        self._address_cursors.pop(node_id, None)
        for dialled in self._open:
            if dialled.node_id == node_id:
                dialled.break_(cause)

    async def stop(self) -> None:
        """Break every pipe, and open no more."""
        self._stopped = True
        for dialled in list(self._open):
            dialled.break_(STOPPED)
            if dialled.pipe is not None:
                await dialled.pipe.close()
            elif dialled.handshake is not None:
                await asyncio.wait([dialled.handshake])
            await dialled.channel.close(None)

    async def _shake_hands(
        self, dialled: _OutboundPipe, peer: Peer, address: str, handler: TransportHandler
    ) -> None:
        cancels = _cancel_count()
        shake_hands = self._handshaker.shake_hands(dialled.call, peer, address)
        dialled.handshake = asyncio.create_task(
            shake_hands, name=f"raft pipe handshake with {peer.node_id:x}"
        )
        try:
            reply = await dialled.handshake
        except (StreamFailed, IdentityRefused, MemberRemoved) as error:
            # IdentityRefused and MemberRemoved are fatal, but the message stream reports them too.
            raise PipeBroken(f"no pipe to {peer}: {error}") from error
        except GRPC_ERRORS as error:
            raise PipeBroken(f"no pipe to {peer}: {address}: {reason_of(error)}") from error
        except RaftError as error:  # a StorageError of check_peer
            handler.on_fatal(error)
            raise PipeBroken(f"no pipe to {peer}: {error}") from error
        except asyncio.CancelledError:
            if _cancel_count() > cancels:
                raise
            raise PipeBroken(f"no pipe to {peer}: {dialled.cause}") from None
        handler.on_greeted(peer.node_id, reply.incarnation)


async def _end(pipe: GrpcPipe, call: Call) -> None:
    """Close the dialling side normally. Without a response, it is unknown whether the peer saw the close."""
    try:
        await pipe.end()
        async with asyncio.timeout(PIPE_END_TIMEOUT_S):
            await call.code()
    except (PipeBroken, TimeoutError) as error:
        logger.debug("a pipe broke while closing: %s", error)


class _InboundPipe:
    def __init__(self, run_id: int, task: asyncio.Task[Any]) -> None:
        self.run_id = run_id
        self.task = task
        self.cause: str | None = None
        self.pipe: GrpcPipe | None = None

    def end(self, cause: str) -> None:
        self.cause = cause
        # Do not cancel during the handshake reply: `serve` checks `cause` afterwards.
        if self.pipe is not None and self.pipe.abort(cause):
            self.task.cancel()


class PipeServer:
    """The pipes that other members have opened to this one."""

    def __init__(self) -> None:
        self._open: dict[NodeId, list[_InboundPipe]] = {}

    async def serve(
        self, hello: codec.Handshake, reply: bytes, context: Context, handler: TransportHandler
    ) -> None:
        """Serve a call whose handshake is accepted with `reply`."""
        task = asyncio.current_task()
        assert task is not None
        inbound = _InboundPipe(hello.run_id, task)
        served = self._open.setdefault(hello.sender, [])
        if sum(other.run_id == hello.run_id for other in served) >= PIPES_PER_MEMBER_MAX:
            text = f"{PIPES_PER_MEMBER_MAX} pipes are open already, which is the limit"
            await context.abort(ngrpc.StatusCode.RESOURCE_EXHAUSTED, text)
        served.append(inbound)
        try:
            handler.on_greeted(hello.sender, hello.incarnation)
            await context.write(reply)
            if inbound.cause is not None:
                await context.abort(ngrpc.StatusCode.ABORTED, inbound.cause)
            await _serve(hello.sender, inbound, context, handler)
        finally:
            served.remove(inbound)
            if not served:
                self._open.pop(hello.sender, None)

    def end_other_runs(self, node_id: NodeId, run_id: int) -> None:
        """Break the pipes from all processes of `node_id` but `run_id`."""
        for served in self._open.get(node_id, ()):
            if served.run_id != run_id:
                served.end("it belongs to an earlier run of that member")

    def forget(self, node_id: NodeId, cause: str) -> None:
        """Break every pipe from `node_id`."""
        for served in self._open.get(node_id, ()):
            served.end(cause)

    async def stop(self) -> None:
        """Wait for all pipe handlers to finish. Their calls must already have ended."""
        tasks = [served.task for pipes in self._open.values() for served in pipes]
        if tasks:
            await asyncio.wait(tasks)


async def _serve(sender: NodeId, inbound: _InboundPipe, context: Context, handler: TransportHandler) -> None:
    inbound.pipe = pipe = GrpcPipe(context, f"from {sender:x}")
    status = ngrpc.StatusCode.ABORTED
    try:
        await handler.serve_pipe(sender, pipe)
        await pipe.end()
        return
    except (PipeBroken, TimeoutError) as error:
        cause = str(error) or "it timed out"
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if context.cancelled() or task is None:
            raise
        # Cancelled locally rather than by gRPC, so the peer must be notified.
        task.uncancel()
        cause = inbound.cause or "it was aborted"
    except Exception:
        logger.exception("a pipe from %x failed", sender)
        status, cause = ngrpc.StatusCode.INTERNAL, "internal error at the other end"
    finally:
        await pipe.close()
    await context.abort(status, cause[:_CAUSE_CHARS_MAX])


def _cancel_count() -> int:
    """Return how often the current task was cancelled. gRPC raises the same error for a cancelled call."""
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()
