"""A client of watches that shows every reply as it came."""

import queue
import threading
from typing import Any

import grpc

from kvstore.pb.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)

REPLY_S_MAX = 60


class WatchClient:
    """One stream. Its replies are read in the background."""

    def __init__(self, channel: grpc.Channel, **options: Any) -> None:
        self._requests: queue.SimpleQueue[WatchRequest | None] = queue.SimpleQueue()
        self._replies: queue.SimpleQueue[WatchResponse | grpc.RpcError] = queue.SimpleQueue()
        self._early: list[WatchResponse] = []
        method = channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=WatchRequest.SerializeToString,
            response_deserializer=WatchResponse.FromString,
        )
        self.call = method(iter(self._requests.get, None), wait_for_ready=True, **options)
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        try:
            for reply in self.call:
                self._replies.put(reply)
        except grpc.RpcError as error:
            self._replies.put(error)

    def create(self, key: bytes = b"", range_end: bytes = b"", **fields: Any) -> None:
        request = WatchCreateRequest(key=key, range_end=range_end, **fields)
        self._requests.put(WatchRequest(create_request=request))

    def begin(self, key: bytes = b"", range_end: bytes = b"", **fields: Any) -> WatchResponse:
        """Create a watch and return the answer. What comes before it is returned later."""
        self.create(key, range_end, **fields)
        early = []
        while not (reply := self.next()).created:
            early.append(reply)
        self._early = early + self._early
        return reply

    def cancel(self, watch_id: int) -> None:
        self._requests.put(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id)))

    def ask_progress(self) -> None:
        self._requests.put(WatchRequest(progress_request=WatchProgressRequest()))

    def send(self, request: WatchRequest) -> None:
        self._requests.put(request)

    def half_close(self) -> None:
        self._requests.put(None)

    def next(self) -> WatchResponse:
        """Return the next reply. Raises the error with which the call has ended."""
        if self._early:
            return self._early.pop(0)
        reply = self._replies.get(timeout=REPLY_S_MAX)
        if isinstance(reply, grpc.RpcError):
            raise reply
        return reply

    def close(self) -> None:
        self._requests.put(None)
        self.call.cancel()
        self._thread.join(REPLY_S_MAX)
