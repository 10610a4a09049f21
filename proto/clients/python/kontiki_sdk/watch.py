"""A watch that outlives connections, servers and compactions."""

import enum
import logging
import threading
from typing import NamedTuple

import grpc
from google.protobuf.message import Message

from .connection import retry_delay
from .errors import ApiError

log = logging.getLogger(__package__)

BOOKMARK = 4


class EventType(enum.Enum):
    """The first three have the numbers of `kontiki.api.v1.EventType`."""

    ADDED = 1
    MODIFIED = 2
    DELETED = 3
    # All existing objects follow as ADDED, and then SYNCED.
    RESET = -1
    # Objects that have not been ADDED since RESET no longer exist.
    SYNCED = -2


class Event(NamedTuple):
    """RESET and SYNCED have no object."""

    type: EventType
    object: Message | None = None


class Watch:
    """An iterable of `Event`. It raises only errors that a retry cannot cure.

    revision: where the watch would resume, or 0 until it has delivered all existing objects.
    """

    def __init__(self, connection, method, request, after_revision):
        self.revision = after_revision
        self._connection = connection
        self._method = method
        self._request = request
        self._closed = threading.Event()
        self._call = None
        self._failures = 0

    def close(self):
        """Ends the iteration. Any thread can call this."""
        self._closed.set()
        if call := self._call:
            call.cancel()

    def __iter__(self):
        while not self._is_closed():
            try:
                yield from self._stream()
                error = ApiError(grpc.StatusCode.UNAVAILABLE, "the server ended the watch")
            except ApiError as failed:
                error = failed
            if self._is_closed():
                break
            if error.code == grpc.StatusCode.OUT_OF_RANGE and error.http_status:
                self.revision = 0
            elif not error.is_transient:
                raise error
            self._failures += 1
            # Each attempt fails during an outage, so only the 1st, 2nd, 4th and so on are logged.
            if self._failures.bit_count() == 1:
                log.warning("%s failed; retrying: %s", self._method.path, error)
            self._closed.wait(retry_delay(self._failures, error))
        self._connection.raise_close_error()

    def _is_closed(self):
        return self._closed.is_set() or self._connection.closed.is_set()

    def _stream(self):
        fields = {**self._request, "after_revision": self.revision, "bookmarks": True}
        with self._connection.attempt(self._method.path, self._method.encode(fields)) as call:
            self._call = call
            if self._is_closed():
                return
            self._connection.report_warnings(call)
            needs_reset = not self.revision
            for encoded in call:
                response = self._method.response.FromString(encoded)
                self._failures = 0
                if needs_reset:
                    needs_reset = False
                    yield Event(EventType.RESET)
                was_synced = self.revision > 0
                self.revision = response.revision or self.revision
                if response.type != BOOKMARK:
                    yield Event(EventType(response.type), response.object)
                elif not was_synced:
                    yield Event(EventType.SYNCED)
