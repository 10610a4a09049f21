"""Turns the changes of watched objects into calls of a reconcile function."""

import collections
import contextlib
import heapq
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable

from google.protobuf.message import Message

from .informer import SIGNAL_CHECK_INTERVAL, Informer, InformerClosed, Key
from .watch import Watch

log = logging.getLogger(__package__)

MIN_BACKOFF = 0.05
MAX_BACKOFF = 60


class WorkQueue:
    """An iterable of the keys that are due, for one consumer. It holds each key at most once."""

    def __init__(self):
        self._changed = threading.Condition()
        self._due = {}
        # (time, key) pairs. One whose time is not the key's entry in `_due` is obsolete.
        self._heap = []
        self._closed = False

    def add(self, key: Key, delay: float = 0):
        """Makes a key due after `delay` seconds, unless it is due earlier."""
        due = time.monotonic() + delay
        with self._changed:
            if key in self._due and self._due[key] <= due:
                return
            self._due[key] = due
            heapq.heappush(self._heap, (due, key))
            if len(self._heap) > 2 * len(self._due):
                self._heap = sorted((due, key) for key, due in self._due.items())
            self._changed.notify()

    def close(self):
        """Ends the iteration."""
        with self._changed:
            self._closed = True
            self._changed.notify()

    def __iter__(self):
        return self

    def __next__(self) -> Key:
        with self._changed:
            while not self._closed:
                delay = self._heap[0][0] - time.monotonic() if self._heap else math.inf
                if delay > 0:
                    self._changed.wait(min(delay, SIGNAL_CHECK_INTERVAL))
                    continue
                due, key = heapq.heappop(self._heap)
                if self._due.get(key) == due:
                    del self._due[key]
                    return key
        raise StopIteration


class Controller:
    """Informers that feed one work queue."""

    def __init__(self):
        self.queue = WorkQueue()
        self._informers = []
        self._reconciling_thread = None

    def watch(
        self, watch: Watch, keys: Callable[[Message], Iterable[Key]] = lambda obj: [Key.of(obj)]
    ) -> Informer:
        """Caches a watch's objects. A change queues the `keys` of the old and the new object."""

        def on_change(*states):
            for key in {key for obj in states if obj is not None for key in keys(obj)}:
                self.queue.add(key)

        self._informers.append(Informer(watch, on_change, on_stop=self.stop))
        return self._informers[-1]

    def run(self, reconcile: Callable[[Key], float | None]):
        """Reconciles one key at a time, once all caches are complete.

        `reconcile` can return the seconds after which to call it again. If it raises, the error is
        logged and the key is retried with backoff. `run` returns after `stop`, and raises the error
        of a watch that cannot continue.
        """
        backoff: dict[Key, float] = collections.defaultdict(lambda: MIN_BACKOFF)
        try:
            self._wait_for_informers()
            self._reconciling_thread = threading.current_thread()
            for key in self.queue:
                try:
                    delay = reconcile(key)
                    backoff.pop(key, None)
                except Exception:
                    delay = backoff[key]
                    backoff[key] = min(2 * delay, MAX_BACKOFF)
                    log.exception("cannot reconcile %s; retrying in %.2f s", key, delay)
                if delay is not None:
                    self.queue.add(key, delay)
        finally:
            self.queue.close()
            self._close_informers()
        self._wait_for_informers()

    def stop(self):
        """Ends the watches, and makes `run` return. Any thread or signal handler can call this."""
        self.queue.close()
        # A signal handler can interrupt a reconcile that holds a lock of grpcio. Canceling a watch
        # would then deadlock, so `run` does it after the reconcile.
        if threading.current_thread() is not self._reconciling_thread:
            self._close_informers()

    def _close_informers(self):
        for informer in self._informers:
            informer.close()

    def _wait_for_informers(self):
        for informer in self._informers:
            with contextlib.suppress(InformerClosed):
                informer.wait_until_synced()
