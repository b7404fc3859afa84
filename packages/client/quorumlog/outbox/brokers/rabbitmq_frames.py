"""Keeps a message that aiormq cannot decode from blocking its queue.

RabbitMQ forwards whatever a producer sends, such as a binary correlation id or a timestamp in nanoseconds.
aiormq closes the connection on such a frame, and the broker then redelivers the message forever. This module
strips the offending fields before aiormq reads the frame.
"""

import asyncio
from io import BytesIO
from typing import Any, Final

from aiormq import Connection
from pamqp.commands import Basic
from pamqp.constants import FRAME_END_CHAR, FRAME_HEADER, FRAME_HEADER_SIZE, FRAME_METHOD
from pamqp.header import ContentHeader

_DELIVER: Final = Basic.Deliver.index.to_bytes(4)


class TolerantConnection(Connection):
    """A connection that can receive any message."""

    @staticmethod
    async def _rpc(*arguments: Any, **options: Any) -> Any:
        """Send a handshake request. In aiormq 6.8, no other method has access to the stream."""
        receiver = options.get("frame_receiver")
        if receiver and isinstance(receiver.reader, asyncio.StreamReader):
            receiver.reader = _FilteredStream(receiver.reader)
        return await Connection._rpc(*arguments, **options)


class _FilteredStream:
    """The subset of `StreamReader` that aiormq uses. A read never crosses a frame boundary."""

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        self._frame = BytesIO()
        self.at_eof = stream.at_eof

    async def readexactly(self, count: int) -> bytes:
        if data := self._frame.read(count):
            return data
        header = await self._stream.readexactly(FRAME_HEADER_SIZE)  # the type, the channel and the size
        payload = await self._stream.readexactly(int.from_bytes(header[3:]) + len(FRAME_END_CHAR))
        payload = _decodable(header[0], payload.removesuffix(FRAME_END_CHAR))
        self._frame = BytesIO(header[:3] + len(payload).to_bytes(4) + payload + FRAME_END_CHAR)
        return self._frame.read(count)


def _decodable(frame_type: int, payload: bytes) -> bytes:
    """Return the payload of a frame in a form that aiormq can decode."""
    if frame_type == FRAME_METHOD and payload.startswith(_DELIVER):
        # The consumer tag, the delivery tag and a flag stay. The exchange and the routing key become empty.
        return payload[: len(_DELIVER) + 1 + payload[len(_DELIVER)] + 8 + 1] + b"\0\0"
    if frame_type == FRAME_HEADER:
        header = ContentHeader()
        try:
            header.unmarshal(payload)
        except Exception:  # the properties before the invalid one have been decoded
            items = (header.properties.headers or {}).items()
            headers: dict[str, Any] = {name: value for name, value in items if isinstance(value, str | int)}
            header.properties = Basic.Properties(message_id=header.properties.message_id, headers=headers)
            return header.marshal()
    return payload
