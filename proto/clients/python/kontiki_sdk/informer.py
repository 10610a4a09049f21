"""A cache of objects that a watch keeps up to date."""

import math
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from google.protobuf.message import Message

from .watch import EventType, Watch

# Python runs a signal handler only when the main thread wakes up. A signal does not wake it if it
# arrives just before a wait, or at another thread, so no wait lasts longer than this many seconds.
SIGNAL_CHECK_INTERVAL = 0.2


class Key(NamedTuple):
    """Identifies an object within its type. A cluster-scoped object has the namespace ""."""

    namespace: str
    name: str

    @classmethod
    def of(cls, obj: Message) -> "Key":
        metadata = obj.metadata  # type: ignore[attr-defined]  # Its class is made at run time.
        return cls(metadata.namespace, metadata.name)

    def __str__(self):
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


class Informer:
    """Runs a watch in a thread, and holds its objects. They are shared: copy one to change it.

    After the cache has changed, that thread calls `on_change(old, new)`, where None means that the
    object did not or does not exist. It calls `on_stop()` when the watch has ended.
    """

    def __init__(
        self,
        watch: Watch,
        on_change: Callable[[Message | None, Message | None], None] = lambda old, new: None,
        on_stop: Callable[[], None] = lambda: None,
    ):
        if watch.revision:
            raise ValueError("an informer needs all objects: start its watch at revision 0")
        self._watch = watch
        self._on_change = on_change
        self._on_stop = on_stop
        self._lock = threading.Lock()
        self._objects: dict[Key, Message] = {}
        self._error = None
        self._synced_or_stopped = threading.Event()
        threading.Thread(target=self._run, name="kontiki-informer", daemon=True).start()

    def wait_until_synced(self, timeout: float | None = None):
        """Waits for the existing objects. Like `get` and `list`, it raises the watch's error."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        while not self._synced_or_stopped.is_set():
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise TimeoutError(f"the informer has not received all objects within {timeout} s")
            self._synced_or_stopped.wait(min(remaining, SIGNAL_CHECK_INTERVAL))
        if self._error:
            raise self._error

    def get(self, key: Key) -> Message | None:
        self.wait_until_synced()
        with self._lock:
            return self._objects.get(key)

    def list(self) -> list[Message]:
        self.wait_until_synced()
        with self._lock:
            return list(self._objects.values())

    def close(self):
        self._watch.close()

    def _run(self):
        try:
            # While the watch lists again, readers keep seeing the previous complete state.
            listed = None
            for event in self._watch:
                if event.type == EventType.RESET:
                    listed = {}
                elif event.type == EventType.SYNCED:
                    self._replace(listed)
                    listed = None
                elif listed is not None:
                    listed[Key.of(event.object)] = event.object
                else:
                    self._apply(event)
            self._error = InformerClosed("the informer or its client is closed")
        except Exception as error:  # noqa: BLE001 (passed on to the caller)
            self._error = error
        self._synced_or_stopped.set()
        self._on_stop()

    def _replace(self, objects):
        with self._lock:
            previous, self._objects = self._objects, objects
        self._synced_or_stopped.set()
        for key in {**previous, **objects}:
            if previous.get(key) != objects.get(key):
                self._on_change(previous.get(key), objects.get(key))

    def _apply(self, event):
        key = Key.of(event.object)
        new = None if event.type == EventType.DELETED else event.object
        with self._lock:
            old = self._objects.pop(key, None)
            if new is not None:
                self._objects[key] = new
        if old != new:
            self._on_change(old, new)


class InformerClosed(Exception):
    """The cache is no longer updated, because the informer or its client was closed."""
