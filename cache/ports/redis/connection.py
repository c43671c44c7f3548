"""One Redis client's connection: executes its commands in order, and batches the replies.

A command that need not wait runs inside `data_received`. Commands on rows join a group, see `groups.py`. Any
other that has to wait gets a task, which also runs the commands behind it. An idle connection has no task.
While a client does not read its replies, its commands are
received but not executed, because redis-py sends a whole pipeline before it reads. `Backlog` bounds all
bytes held here. A read whose reply does not fit is executed again when the reply fits.
A subscriber that falls too far behind is disconnected. `Turns` bounds the parsing and the execution.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from types import CoroutineType
from typing import Final, cast

from cache.cluster.net.backlog import (
    CLIENT_HIGH_WATER,
    PROGRESS_BYTES,
    SMALL_BYTES,
    within_descriptors,
)
from cache.cluster.net.sockets import tune
from cache.cluster.net.transport import unacknowledged_bytes
from cache.cluster.net.turns import COPIED_STEP_BYTES
from cache.features.redis.replies import RESP2, Encoded, ErrorReply, Reply, encode, size_bytes
from cache.ports.redis.client import RedisClient, Shared
from cache.ports.redis.dispatch import (
    Doubt,
    FirstReplies,
    Groupable,
    Waiting,
    execute,
    failure,
    is_read,
)
from cache.ports.redis.groups import Groups
from cache.ports.redis.parser import ProtocolError, RequestParser
from cache.ports.redis.transaction import ClientTransaction
from cache.runtime.logs import GuardedLogger
from cache.runtime.scope import Scope

logger = GuardedLogger(__name__)

BROWSER_WORDS: Final = (b"post", b"host:")
"""First words of lines that only an HTTP client sends."""

UNREAD_BYTES_MAX: Final = 64 * 1024
"""Bytes received behind a running command, above which reading pauses, unless that command blocks."""

UNAUTHENTICATED_BYTES_MAX: Final = 32 * 1024
"""Bytes that a client may send before it authenticates: twice the longest password."""

LIGHT_BYTES: Final = 32 * 1024

STEP_LINES: Final = 8
"""Parsed lines that count as one step of `Turns`."""

BATCH_BYTES: Final = 64 * 1024
"""Bytes of replies gathered for one write."""

BATCH_DELAY: Final = 0.01
"""Seconds after which finished replies are sent although a later command still waits."""

ERROR: Final = ord("-")

REPLY_DOES_NOT_FIT: Final = Doubt("ERR the reply does not fit (limits.send_buffer_bytes_max)")


class RespConnection(asyncio.Protocol):
    """The connection of one Redis client.

    Args:
        shared: the state that all clients of this member share.
        scope: owns the connection's tasks.
        groups: runs the commands on rows.
        number: the client's id.
        connections: the server's open connections. This one adds and removes itself.
    """

    def __init__(
        self,
        shared: Shared,
        scope: Scope,
        groups: Groups,
        number: int,
        connections: dict[RespConnection, None],
    ) -> None:
        self._shared = shared
        self._limits = shared.config.limits
        self._counts = shared.counts
        self._backlog = shared.backlog
        self._turns = shared.backlog.turns
        self._awaits_turn = False
        self._unauthenticated_bytes = 0
        self._scope = scope
        self._groups = groups
        self._is_in_group = False
        self._number = number
        self._connections = connections
        self._task: asyncio.Task[None] | None = None
        self._late: asyncio.TimerHandle | None = None
        self._parser = RequestParser()
        self._alone_count = 0
        """Commands that must run one by one, because their batch was refused."""
        self._words: list[bytes] = []
        """The command that is being executed."""
        self._deferred: tuple[int, asyncio.Event] | None = None
        """The size of a reply that did not fit, and the event that repeats its command."""
        self._reserved_bytes = 0
        """Bytes reserved for the reply of the repeated command."""
        self._replies: list[bytes] = []
        self._replies_bytes = 0
        self._flush_is_due = False
        self._writable = True
        self._reading = True
        self._is_light = False
        """Whether it held so few bytes at the last count that small commands need no other."""
        self._at_end = False
        """Whether the connection closes after its last reply, because of `finish` or the client's EOF."""
        self._has_eof = False
        self._keeps_sending = False
        """Whether the client continues to send after `finish`."""
        self._ended = False
        """Whether the connection has stopped executing commands and writing replies."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the client, or reject it if there are too many."""
        self.stream = cast(asyncio.Transport, transport)
        peer = self.stream.get_extra_info("peername")
        if self._shared.is_closed or peer is None:
            self.abort()  # The server has closed, or the client has already reset the connection.
            return
        self._connections[self] = None
        self._counts.connections.add()
        if not self._find_place():
            self._counts.rejected_clients.add()
            self._ended = True
            self.stream.write(b"-ERR max number of clients reached\r\n")
            self.stream.close()
            return
        if (connected := self.stream.get_extra_info("socket")) is not None:
            tune(connected)  # Without keepalive, clients of a dead host would never be dropped.
        self.stream.set_write_buffer_limits(high=CLIENT_HIGH_WATER)
        host, port = peer[:2]
        self.client = RedisClient(self._shared, self._number, f"{host}:{port}", self.push)
        self.client.waiting_bytes = self.held_bytes
        self.client.charge = partial(self._turns.charge, self)
        self.client.on_block = self._regulate
        self._shared.clients[self._number] = self.client

    def _find_place(self) -> bool:
        """Return whether this client fits. On a full port, it replaces the oldest unauthenticated one."""
        clients = self._shared.clients
        if len(clients) < within_descriptors(self._limits.resp_clients_max):
            return True
        for other in self._connections:
            if other._number in clients and not other.client.authenticated:
                self._counts.rejected_clients.add()
                del clients[other._number]
                other.abort()
                return True
        return False

    def data_received(self, data: bytes) -> None:
        """Buffer `data`, and execute its commands unless an earlier one still waits."""
        if self._ended:
            return
        self.client.active_at = self._shared.clock.monotonic()
        if not self.client.authenticated:
            self._unauthenticated_bytes += len(data)
        self._keeps_sending |= self._at_end
        self._parser.feed(data)
        self._advance()

    def _is_behind(self) -> bool:
        return (
            self._task is not None or self._is_in_group or self._awaits_turn or not self._writable
        )

    def take_turn(self) -> None:
        """Continue to execute commands."""
        self._awaits_turn = False
        self._advance()

    def eof_received(self) -> bool:
        """Keep the stream open while replies are outstanding."""
        self._at_end = self._has_eof = True
        self._end_waits()
        return not self._ended and self._is_behind()

    def pause_writing(self) -> None:
        """Pause execution, because the client does not read its replies."""
        self._writable = False
        if not self.client.authenticated:
            self._counts.slow_clients.add()
            self.abort()  # Unauthenticated peers must not fill the budget of the clients.
        self._regulate()

    def held_bytes(self) -> tuple[int, int]:
        """Return the bytes of unfinished commands, and the bytes of unsent replies."""
        received = self._parser.waiting_bytes + self._parser.group_bytes
        if (client := self._shared.clients.get(self._number)) is not None:
            received += client.transaction.size_bytes
        return received, self._unsent_bytes() + self._reserved_bytes

    def is_awaited(self) -> bool:
        """Return whether this member waits for the client to send or to read."""
        is_receiving = self._reading and not (self._task or self._is_in_group or self._awaits_turn)
        is_slow = self._ended or self._unsent_bytes() >= PROGRESS_BYTES
        return is_receiving or is_slow or self._is_blocked()

    def _is_blocked(self) -> bool:
        return not self._ended and self.client.is_blocked

    def proceed(self) -> None:
        """Repeat the deferred command and resume reading, if the buffers have free space."""
        if self._deferred is not None and self._backlog.admit(self, self._deferred[0]):
            self._reserved_bytes, fits = self._deferred
            self._deferred = None
            fits.set()
        self._regulate()

    def _unsent_bytes(self) -> int:
        return self.stream.get_write_buffer_size() + self._replies_bytes

    def drop(self, reason: str) -> None:
        """Disconnect a client that makes no progress."""
        self._counts.slow_clients.add()
        logger.warning("resp.client_dropped client=%s: %s", self.client.address, reason)
        self.abort()

    def resume_writing(self) -> None:
        """Resume execution, because the client reads again."""
        self._writable = True
        self._regulate()
        self._advance()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the running command, and remove the client with its subscriptions."""
        self._ended = True
        if self._task is not None:
            self._task.cancel()
        if self._shared.clients.pop(self._number, None) is not None:
            self._shared.channels.unsubscribe_all(self.client)
            self.client.transaction = ClientTransaction()
        self._connections.pop(self, None)
        self._backlog.discard(self)
        # The connection and its client refer to each other, so their buffers would wait for the collector.
        self._parser, self._words, self._replies = RequestParser(), [], []

    def finish(self) -> None:
        """Close the connection as soon as every received command has its reply."""
        self._at_end = True
        self._end_waits()
        if not self._ended and not self._is_behind():
            self._finish_batch()

    def _end_waits(self) -> None:
        """Let no blocking pop take an item for a client that may never read it."""
        if (client := self._shared.clients.get(self._number)) is not None:
            client.is_leaving = True
            if client.is_blocked and self._task is not None:
                self._task.cancel()
                self._task, client.closing = None, True
                self._finish_batch()

    def stop_starting_commands(self) -> None:
        """Start no further command, and close the connection after the reply to the running one."""
        if not self._ended:
            self.client.closing = self._keeps_sending = True
            self.finish()

    def abort(self) -> None:
        """Close the connection, and discard unsent replies."""
        self._ended = True
        self.stream.abort()

    # -- commands ----------------------------------------------------------------------------

    def _advance(self, waiting: Waiting | None = None) -> None:
        """Execute commands until one has to wait, the client does not read, or none is left."""
        if self._task is None and not (self._is_in_group or self._ended):
            if (steps := waiting or self._run()) is None:
                self._finish_batch()
            else:
                self._task = self._scope.spawn(self._go_on(steps), name="command")
                self._task.add_done_callback(lambda _: steps.close())  # In case it never ran.
        self._regulate()

    def _on_group(self, outcome: FirstReplies | Doubt) -> None:
        self._is_in_group = False
        if self._ended:
            return
        if isinstance(outcome, Doubt):
            self.client.hang_up(outcome.text.partition(" ")[2])
            self._advance()
        else:
            self._advance(self._add_batch(outcome))

    async def _go_on(self, waiting: Waiting | None) -> None:
        """Await a command's reply, and then execute the commands behind it."""
        while waiting is not None:
            if self._parser.group_bytes > SMALL_BYTES:
                self._regulate()
            if self._replies and self._late is None:
                self._late = asyncio.get_running_loop().call_later(BATCH_DELAY, self._flush_late)
            try:
                waiting = self._add(await waiting)
            except Exception as error:  # noqa: BLE001  (the root of a command: the error is its reply)
                waiting = self._add(failure(error))
            waiting = waiting or self._run()
        self._task = None
        self._finish_batch()
        self._regulate()

    async def _repeat(self, fits: asyncio.Event) -> Reply | FirstReplies:
        """Execute the current command again, once its reply fits."""
        await fits.wait()
        reply = execute(self.client, self._words)
        return cast(Reply, await reply if isinstance(reply, CoroutineType) else reply)

    def _run(self) -> Waiting | None:
        """Execute commands; return the coroutine of the first that has to wait, if any."""
        client, parser, turns = self.client, self._parser, self._turns
        commands = parser.commands
        while self._writable and not self._ended and not client.closing:
            if not commands:
                parser.group_bytes = 0
                if parser.unparsed_bytes < parser.needed_bytes:
                    break
            if not turns.admit(self):
                self._awaits_turn = True
                break
            try:
                if not (commands or self._parse()):
                    continue
                words = self._words = commands.popleft()
                turns.charge(self, 1)
                self._counts.commands.value += 1
                if self._alone_count:
                    self._alone_count -= 1
                reply = execute(client, words, None if self._alone_count else commands)
            except ProtocolError as error:
                self._counts.protocol_errors.add()
                client.closing, reply = True, ErrorReply(f"ERR {error}")
            except Exception as error:  # noqa: BLE001  (the root of a command: the error is its reply)
                if self._words and self._words[0].lower() in BROWSER_WORDS:
                    self._reject_browser()
                    break
                reply = failure(error)
            if type(reply) is CoroutineType:
                return reply
            if type(reply) is Groupable:
                self._is_in_group = True
                turns.charge(self, len(reply.commands) - 1)
                self._groups.join(client, reply.commands, parser.group_bytes, self._on_group)
                break
            if (repeating := self._add(reply)) is not None:  # type: ignore[arg-type]  # no coroutine
                return repeating
        return None

    def _parse(self) -> bool:
        """Parse the next commands, and return whether there are any."""
        parser = self._parser
        self._turns.charge(self, parser.parse(self.client.limits) // STEP_LINES)
        if self.client.authenticated:
            self._unauthenticated_bytes = 0
        else:
            # What follows a complete command may be meant for after its `AUTH`.
            behind = parser.unparsed_bytes if parser.commands else 0
            if self._unauthenticated_bytes - behind > UNAUTHENTICATED_BYTES_MAX:
                raise ProtocolError("Protocol error: too many bytes before AUTH")
        return bool(parser.commands)

    def _reject_browser(self) -> None:
        """Close the connection without executing further commands, as Redis does.

        Any web page can make a browser send a POST request to this port, with commands in its body.
        """
        self._counts.protocol_errors.add()
        count = int(self._counts.protocol_errors.value)
        logger.log(
            logging.WARNING if count.bit_count() == 1 else logging.DEBUG,  # At powers of two.
            "resp.web_request client=%s: this is an HTTP request, maybe from a web page that attacks this "
            "member; the connection was closed",
            self.client.address,
        )
        self._ended = True
        self.stream.close()

    def _finish_batch(self) -> None:
        """Send the batched replies, and close the stream if the client is finished."""
        if self._late is not None:
            self._late.cancel()
            self._late = None
        self._flush()
        is_done = self.client.closing or (self._at_end and not self._is_behind())
        if is_done and not (self._ended or self._is_in_group):
            self._ended = True
            if self._could_reset_lose_replies():
                self._close_for_writing()
            else:
                self.stream.close()

    def _could_reset_lose_replies(self) -> bool:
        """Return whether a command could arrive after `finish`, while replies are still on their way.

        If not, the connection closes at once, because an idle client would delay the leave until its timeout.
        A client that has its last reply, but whose kernel delays the ACK, still causes that delay.
        """
        may_send = self._at_end and not self._has_eof
        undelivered = self.stream.get_write_buffer_size() + unacknowledged_bytes(self.stream)
        return may_send and (self._keeps_sending or undelivered > 0)

    def _close_for_writing(self) -> None:
        """End the stream of replies, and discard further commands until the client closes.

        A closed socket would respond to those commands with a reset, which discards its unsent replies.

        Source: RFC 9112, section 9.6.
        """
        if self.stream.is_closing():
            return
        self.stream.resume_reading()
        try:
            self.stream.write_eof()
        except OSError:  # The client has reset the connection.
            self.abort()

    def _regulate(self) -> None:
        """Count the client's bytes, and read only while more commands fit."""
        parser = self._parser
        if self._is_light and self._writable and not (parser.waiting_bytes or self._reserved_bytes):
            if parser.group_bytes + self.client.transaction.size_bytes < LIGHT_BYTES:
                return
        if self not in self._connections:
            return
        held = self._backlog.count(self)
        unread = held - self._parser.group_bytes
        busy = self._writable and self._is_behind()
        if unread > UNREAD_BYTES_MAX and self._is_blocked():
            # A pause would hide the client's EOF, and its pop would take an item for nobody.
            wanted = held <= self._limits.resp_query_bytes_max and self._backlog.admit(self)
            if not wanted:
                self.client.is_leaving = True
                self.drop("it sent too much behind a blocking command; await that command's reply")
        else:
            wanted = unread <= UNREAD_BYTES_MAX or (not busy and self._backlog.admit(self))
        if wanted != self._reading and not self._ended and not self.stream.is_closing():
            self._reading = wanted
            (self.stream.resume_reading if wanted else self.stream.pause_reading)()
        self._is_light = wanted and held + self._unsent_bytes() + self._reserved_bytes < LIGHT_BYTES

    # -- replies -----------------------------------------------------------------------------

    def push(self, data: bytes) -> None:
        """Send an out-of-band message. Disconnect the client if it has too many unread ones."""
        if self._ended:
            return
        if self._unsent_bytes() + len(data) > self._limits.resp_output_bytes_max:
            self.drop("it left too many messages unread (limits.resp_output_bytes_max)")
            return
        if not self._backlog.has_reserve(self, len(data)):
            self.drop("its messages do not fit (limits.send_buffer_bytes_max)")
            return
        self._gather(data)
        if not self._flush_is_due:
            self._flush_is_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _add_batch(self, batch: FirstReplies) -> Waiting | None:
        """Add the replies to the running command and some behind it. Only the last can be large."""
        commands, replies = self._parser.commands, batch.replies
        if not replies:
            commands.appendleft(self._words)
            self._counts.commands.value -= 1
            self._alone_count = len(commands) + 1 if batch.is_refused else 0
            return None
        *first, last = [one if isinstance(one, bytes) else encode(one, RESP2) for one in replies]
        if first:
            for data in first:
                self._counts.errors.value += data[0] == ERROR
                self._words = commands.popleft()
            self._counts.commands.value += len(first)
            self._gather(b"".join(first))
        return self._add(Encoded(last))

    def _add(self, reply: Reply | FirstReplies) -> Waiting | None:
        """Add a command's reply to the batch, or return the coroutine that repeats the command."""
        if isinstance(reply, FirstReplies):
            self._turns.charge(self, len(reply.replies) - 1)
            return self._add_batch(reply)
        if type(reply) is Doubt and not is_read(self._words):
            self.client.hang_up(reply.text.partition(" ")[2])
            return None
        limit = self._limits.resp_output_bytes_max
        if type(reply) is list and (size := size_bytes(reply)) > limit:
            text = f"ERR reply of {size} bytes is over limits.resp_output_bytes_max={limit}"
            reply = ErrorReply(f"{text}; request less")
        data = encode(reply, self.client.protocol)
        reserved, self._reserved_bytes = self._reserved_bytes, 0
        if len(data) > reserved + SMALL_BYTES:
            self._turns.charge(self, len(data) // COPIED_STEP_BYTES)
            if not is_read(self._words):
                if not self._backlog.has_reserve(self, len(data)):
                    return self._add(REPLY_DOES_NOT_FIT)
            elif not self._backlog.admit(self, len(data)):
                self._deferred = len(data), asyncio.Event()
                return self._repeat(self._deferred[1])
        if data[:1] == b"-":
            self._counts.errors.add()
        self._words = []
        self._gather(data)
        return None

    def _gather(self, data: bytes) -> None:
        self._replies.append(data)
        self._replies_bytes += len(data)
        if self._replies_bytes > BATCH_BYTES:
            self._flush()

    def _flush(self) -> None:
        self._flush_is_due = False
        if self._replies and not self._ended:
            data = self._replies[0] if len(self._replies) == 1 else b"".join(self._replies)
            self._replies.clear()
            self._replies_bytes = 0
            if self._writable:
                self.stream.write(data)
            else:
                self._regulate()  # The write would hide what the client has read.
                self.stream.write(data)
                self._regulate()

    def _flush_late(self) -> None:
        """Send the batched replies while a later command still waits."""
        self._late = None
        self._flush()
