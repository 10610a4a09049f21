"""Leader election on a Lease, with client-go's record. Its times are never compared with a clock."""

import contextlib
import datetime
import json
import logging
import secrets
import socket
import threading
import time

import grpc

from .errors import ApiError, ConfigError, LeaseLost
from .fence import RESOURCES, Fence, json_bytes

log = logging.getLogger(__package__)

LEASES = {"group": "coordination.k8s.io", "version": "v1", "resource": "leases"}


def _micro_time():
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


class Candidate:
    """Acquires, renews and releases a Lease for one term."""

    def __init__(self, client, key, identity, lease_duration, retry_period):
        if lease_duration % 1 or not 0 < retry_period <= lease_duration / 3:
            raise ValueError(
                "the lease duration must be whole seconds, and at least three times the positive "
                "retry period"
            )
        self.identity = identity or f"{socket.gethostname()}_{secrets.token_hex(8)}"
        self._client = client
        self._key = key
        self._ref = {"resource": LEASES, **key._asdict()}
        self._duration = int(lease_duration)
        self._renew_deadline = lease_duration * 2 / 3
        self._retry_period = retry_period
        self._observed = None
        self._observed_at = 0
        self._fence = None
        # When the last successful write of the Lease was sent.
        self._renewed_at = 0
        self._stopping = threading.Event()
        self._loss = None

    @contextlib.contextmanager
    def term(self, on_loss):
        """Waits for the Lease, and yields its Fence. A thread renews it, and reports its loss."""
        self._acquire()
        renewer = threading.Thread(target=self._run, args=[on_loss], name="kontiki-lease")
        renewer.daemon = True
        renewer.start()
        try:
            yield self._fence
        finally:
            self._stopping.set()
            renewer.join()
            if not self._loss:
                self._release()
        if self._loss:
            raise self._loss

    def _acquire(self):
        log.info("waiting for the lease %s as %s", self._key, self.identity)
        while not self._fence:
            try:
                self._try_acquire()
            except ApiError as error:
                has_timed_out = error.code == grpc.StatusCode.DEADLINE_EXCEEDED
                if has_timed_out or error.http_status == 429 or error.http_status >= 500:
                    log.warning("cannot acquire the lease %s; retrying: %s", self._key, error)
                # After a conflict, another replica was faster.
                elif error.http_status != 409:
                    raise
            if not self._fence:
                self._client._connection.closed.wait(self._retry_period)
        log.info("acquired the lease %s", self._key)

    def _try_acquire(self):
        try:
            current = json.loads(self._client.call(f"{RESOURCES}/Get", {"ref": self._ref}).raw)
        except ApiError as error:
            if error.reason != "NotFound":
                raise
            self._take(resource_version=None, transitions=0)
            return
        spec = current.get("spec", {})
        if spec != self._observed:
            self._observed = spec
            self._observed_at = time.monotonic()
        # A holder with this replica's identity is another process, and gets the same time.
        has_expired = time.monotonic() - self._observed_at >= spec.get("leaseDurationSeconds", 0)
        if has_expired or not spec.get("holderIdentity"):
            self._take(current["metadata"]["resourceVersion"], spec.get("leaseTransitions", 0) + 1)

    def _take(self, resource_version, transitions):
        term = {"holderIdentity": self.identity, "acquireTime": _micro_time()}
        term |= {"leaseTransitions": transitions, **self._renewal()}
        if resource_version:
            patch = json_bytes({"metadata": {"resourceVersion": resource_version}, "spec": term})
            method = "Patch"
            request = {"ref": self._ref, "type": "MERGE_PATCH", "patch": patch}
        else:
            lease = json_bytes({"metadata": self._key._asdict(), "spec": term})
            method = "Create"
            request = self._ref | {"object": {"raw": lease}}
        self._renewed_at = time.monotonic()
        # An acquisition that takes longer would leave no time for the first renewal.
        timeout = min(self._renew_deadline / 2, self._client.timeout)
        self._client.call(f"{RESOURCES}/{method}", request, timeout=timeout)
        self._fence = Fence(self._ref, term)

    def _renewal(self):
        return {"renewTime": _micro_time(), "leaseDurationSeconds": self._duration}

    def _run(self, on_loss):
        try:
            self._keep_renewing()
        except Exception as error:  # noqa: BLE001 (passed on to the caller)
            self._loss = error
            on_loss(error)

    def _keep_renewing(self):
        sent = self._renewed_at
        overdue = f"cannot renew it within {self._renew_deadline:.3g} s"
        while not self._stopping.wait(sent + self._retry_period - time.monotonic()):
            sent = time.monotonic()
            deadline = self._renewed_at + self._renew_deadline
            if sent >= deadline:
                raise self._fence.lost(overdue)
            try:
                self._update(self._renewal(), deadline - sent)
                self._renewed_at = sent
            except (ApiError, ConfigError) as error:
                if deadline - time.monotonic() < self._retry_period:
                    raise self._fence.lost(f"{overdue}: {error}") from error
                log.warning("cannot renew the lease %s; retrying: %s", self._key, error)

    def _release(self):
        released = {"holderIdentity": "", "renewTime": _micro_time(), "leaseDurationSeconds": 1}
        try:
            self._update(released, self._renew_deadline)
        except (ApiError, ConfigError, LeaseLost) as error:
            log.warning("cannot release the lease %s: %s", self._key, error)

    def _update(self, fields, timeout):
        self._fence.update_lease(self._client, fields, min(timeout, self._client.timeout))
