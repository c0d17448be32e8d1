"""As much of gRPC as clients and the application of the neighbour scenarios need. Unlike a gRPC
library, it stalls and resets exactly when told to, and gives each small message a frame of its own. It decodes header
fields only on request: the first message of a call says what the client wants. Standard library only."""

import asyncio
import contextlib
import struct
from collections.abc import Callable

from dataplane import hpack
from dataplane.http2 import CANCEL, DEFAULT_WINDOW, MAX_FRAME_SIZE, PREFACE, Http2End

MESSAGE_HEAD = struct.Struct("!BI")
# A sender lets other tasks run after this many bytes.
BATCH_SIZE = 4096
GRPC = {"content-type": "application/grpc"}
CALL = {":method": "POST", ":scheme": "http", ":authority": "app.test", ":path": "/test.App/Call", "te": "trailers", **GRPC}


class Stream:
    """Its methods raise `ConnectionError` after a reset, or the end of the connection."""

    def __init__(self, connection: "Connection", number: int) -> None:
        self.connection = connection
        self.number = number
        self.window_used = 0
        self.unread = bytearray()
        self.unacknowledged = 0
        self.is_received = self.is_sent = False
        self.failure = ""
        self.changed = asyncio.Event()
        connection.streams[number] = self

    def send_fields(self, fields: dict[str, str], is_last: bool = False) -> None:
        self.connection.send_fields(self.number, list(fields.items()), is_last)
        self.is_sent = is_last
        self.forget_if_closed()

    async def send(self, message: bytes, is_last: bool = False) -> None:
        connection = self.connection
        rest = MESSAGE_HEAD.pack(0, len(message)) + message
        while rest:
            while self.failure or (size := min(len(rest), connection.room(self), MAX_FRAME_SIZE)) <= 0:
                await self.change()
            connection.take_room(self, size)
            piece, rest = rest[:size], rest[size:]
            self.is_sent = is_last and not rest
            connection.send_data(self.number, piece, self.is_sent)
            if len(connection.unsent) >= BATCH_SIZE:
                await asyncio.sleep(0)
                await connection.writer.drain()
        self.forget_if_closed()

    async def receive(self) -> bytes | None:
        """Returns the next message; None at the end. Only this opens the window, so a message must fit into half of it."""
        start = MESSAGE_HEAD.size
        while len(self.unread) < start or len(self.unread) < (end := start + MESSAGE_HEAD.unpack_from(self.unread)[1]):
            if self.is_received and not self.unread:
                return None
            if self.is_received:
                raise ConnectionError("the stream ends within a message")
            await self.change()
        message = bytes(self.unread[start:end])
        del self.unread[:end]
        self.unacknowledged += end
        if self.unacknowledged >= DEFAULT_WINDOW // 2 and not self.is_received:
            self.connection.acknowledge(self.number, self.unacknowledged)
            self.unacknowledged = 0
        return message

    def reset(self) -> None:
        self.connection.send_reset(self.number, CANCEL)
        self.fail("cancelled")

    def fail(self, why: str) -> None:
        self.failure = why
        self.changed.set()
        self.connection.streams.pop(self.number, None)

    def forget_if_closed(self) -> None:
        if self.is_sent and self.is_received:
            self.connection.streams.pop(self.number, None)

    async def change(self) -> None:
        if self.failure:
            raise ConnectionError(self.failure)
        self.changed.clear()
        await self.changed.wait()


class Connection(Http2End[Stream]):
    """Either end, after the preface. A server has `accept`, which gets each new stream."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter,
                 accept: Callable[[Stream], None] | None = None) -> None:
        self.writer = writer
        self.accept = accept
        self.last_number = -1
        self.unsent = bytearray()
        self.failure = ""
        super().__init__()
        self.reading = asyncio.create_task(self.read(reader))

    async def open(self, fields: dict[str, str] = CALL) -> Stream:
        """Starts a call. At the limit of the peer it waits, as gRPC clients do."""
        while not self.failure and len(self.streams) >= self.max_streams:
            await asyncio.sleep(0.002)
        if self.failure:
            raise ConnectionError(self.failure)
        self.last_number += 2
        stream = Stream(self, self.last_number)
        stream.send_fields(fields)
        return stream

    async def call(self, order: bytes, is_last: bool = True) -> Stream:
        stream = await self.open()
        await stream.send(order, is_last)
        return stream

    def write(self, frames: bytes) -> None:
        if not self.unsent:
            asyncio.get_running_loop().call_soon(self.flush)
        self.unsent += frames

    def flush(self) -> None:
        if not self.writer.is_closing():
            self.writer.write(bytes(self.unsent))
        self.unsent.clear()

    async def read(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError):
            while piece := await reader.read(MAX_FRAME_SIZE):
                self.receive(piece)
                await asyncio.sleep(0)
        self.failure = self.failure or "connection closed"
        for stream in list(self.streams.values()):
            stream.fail(self.failure)
        self.writer.close()

    def on_fields(self, number: int, block: bytes, is_last: bool) -> None:
        if self.accept and number > self.last_number:
            self.last_number = number
            self.accept(Stream(self, number))
        self.on_data(number, b"", is_last)

    def on_data(self, number: int, data: bytes, is_last: bool) -> None:
        if stream := self.streams.get(number):
            stream.unread += data
            if is_last:
                stream.is_received = True
                stream.forget_if_closed()
            stream.changed.set()

    def on_reset(self, stream: Stream, code: int) -> None:
        stream.fail(f"RST_STREAM {code}")

    def on_goaway(self, code: int, text: str) -> None:
        self.failure = f"GOAWAY {code} {text}".strip()

    def on_window_update(self, number: int, size: int) -> None:
        if stream := self.streams.get(number):
            stream.changed.set()
        elif number == 0 and self.window <= 0:
            self.wake_all()
        super().on_window_update(number, size)

    def on_settings(self, settings: dict[int, int]) -> None:
        super().on_settings(settings)
        self.wake_all()

    def wake_all(self) -> None:
        for stream in self.streams.values():
            stream.changed.set()


class DecodingConnection(Connection):
    """Also keeps the headers and trailers that it receives, by the number of their stream."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter,
                 accept: Callable[[Stream], None] | None = None) -> None:
        self.decoder = hpack.Decoder()
        self.fields: dict[int, dict[str, str]] = {}
        super().__init__(reader, writer, accept)

    def on_fields(self, number: int, block: bytes, is_last: bool) -> None:
        self.fields.setdefault(number, {}).update(self.decoder.decode(block))
        super().on_fields(number, block, is_last)


async def channel(port: int) -> Connection:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(PREFACE)
    return Connection(reader, writer)
