"""A grpcio channel to all servers of a cluster, and the retries of calls on it."""

import contextlib
import json
import logging
import random
import socket
import threading
import time
import uuid

import grpc

from .errors import ApiError, ConfigError

log = logging.getLogger(__package__)

# The name in every server certificate that Kontiki issues.
SERVER_NAME = "kubernetes"
# Servers keep an idempotency key for this many seconds, so a later retry would not be safe.
MAX_TIMEOUT = 600
# The seconds that a channel has to cancel its calls.
CLOSE_TIMEOUT = 2
# The options that docs/reference/grpc.md explains.
OPTIONS = [
    ("grpc.keepalive_time_ms", 500),
    ("grpc.keepalive_timeout_ms", 1000),
    ("grpc.http2.ping_timeout_ms", 1000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.enable_http_proxy", 0),
    ("grpc.primary_user_agent", "kontiki-sdk"),
]
ROUND_ROBIN: dict[str, list[dict]] = {"loadBalancingConfig": [{"round_robin": {}}]}
# There is no retry policy, because gRPC's gives up after five attempts and cannot restart a list.
SERVICE_CONFIG = {**ROUND_ROBIN, "healthCheckConfig": {"serviceName": ""}}
FAILOVER = ("kontiki-failover", "true")


def retry_delay(failures, error):
    """Returns the seconds to wait after `failures` consecutive failed attempts."""
    if error.http_status == 429 and error.retry_after:
        return error.retry_after
    return min(0.02 * 2 ** min(failures, 5), 0.5) * random.uniform(0.5, 1)


def _target(servers):
    """gRPC takes either one host name or a list of IP addresses."""
    if len(servers) == 1:
        host, port = servers[0]
        return f"dns:///[{host}]:{port}" if ":" in host else f"dns:///{host}:{port}"
    addresses = {}
    for host, port in servers:
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            addresses.update(dict.fromkeys(address[:2] for *_, address in found))
        except OSError as error:
            log.warning("cannot resolve the server %s; using the others: %s", host, error)
    if not addresses:
        raise ConfigError(f"cannot resolve any of the servers {servers}")
    if all(":" not in ip for ip, _ in addresses):
        return "ipv4:" + ",".join(f"{ip}:{port}" for ip, port in addresses)
    mapped = ((ip if ":" in ip else f"::ffff:{ip}", port) for ip, port in addresses)
    return "ipv6:" + ",".join(f"[{ip}]:{port}" for ip, port in mapped)


def _close_channel(channel):
    """grpcio waits forever for a call whose start was interrupted, such as by Ctrl-C."""
    closer = threading.Thread(target=channel.close, name="kontiki-close", daemon=True)
    try:
        closer.start()
    except RuntimeError:
        # Python starts no threads while it exits.
        channel.close()
    else:
        closer.join(CLOSE_TIMEOUT)


class Connection:
    """Thread-safe. The channel is replaced whenever the credentials change."""

    def __init__(self, config, on_warning):
        self.closed = threading.Event()
        self._close_error = None
        self._config = config
        self._on_warning = on_warning
        self._lock = threading.Lock()
        self._credentials = config.credentials()
        self._channel = self._dial(self._credentials, SERVICE_CONFIG)

    def close(self, error=None):
        """If there is an `error`, calls and watches raise it."""
        with self._lock:
            self._close_error = self._close_error or error
            self.closed.set()
            _close_channel(self._channel)

    def raise_close_error(self):
        if self._close_error:
            raise self._close_error from None

    def call(self, path, request, timeout, is_write=False):
        """Sends an encoded request until it succeeds, and returns the encoded responses."""
        if not 0 < timeout <= MAX_TIMEOUT:
            raise ValueError(f"timeout must be above 0 and at most {MAX_TIMEOUT} seconds")
        metadata = [("idempotency-key", uuid.uuid4().hex)] if is_write else []
        deadline = time.monotonic() + timeout
        failures = 0
        cause = ""
        while (remaining := deadline - time.monotonic()) > 0:
            try:
                with self.attempt(path, request, remaining, metadata) as call:
                    self.report_warnings(call)
                    return list(call)
            except ApiError as error:
                self.raise_close_error()
                if error.code == grpc.StatusCode.DEADLINE_EXCEEDED:
                    break
                if not error.is_transient or self.closed.is_set():
                    raise
                failures += 1
                cause = f"; last error: {error}"
                delay = retry_delay(failures, error)
                remaining = deadline - time.monotonic()
                if error.http_status == 429 and delay >= remaining:
                    raise
                self.closed.wait(min(delay, remaining))
        message = f"no server completed {path} within {timeout} s{cause}"
        raise ApiError(grpc.StatusCode.DEADLINE_EXCEEDED, message)

    @contextlib.contextmanager
    def attempt(self, path, request, timeout=None, metadata=()):
        """Starts a call at one server. On the wire, a unary response is a stream of one message."""
        with self._lock:
            if self.closed.is_set():
                raise ApiError(grpc.StatusCode.CANCELLED, "the client is closed")
            if time.time() >= self._credentials.expires:
                self._reload()
            used = self._credentials
            method = self._channel.unary_stream(path)
            call = method(request, timeout=timeout, metadata=[FAILOVER, *metadata])
        try:
            yield call
        except grpc.RpcError as failed:
            self._report(failed.trailing_metadata())
            raise self._explain(ApiError.from_rpc(failed), used) from None
        finally:
            call.cancel()

    def report_warnings(self, call):
        self._report(call.initial_metadata())

    def _report(self, metadata):
        for key, value in metadata or ():
            if key == "warning":
                self._on_warning(value)

    def _explain(self, error, used):
        """Returns the error to report for an attempt with the credentials `used`."""
        if not error.http_status and "health check call failed" in error.message:
            error = self._authentication_error(used) or error
        if error.code != grpc.StatusCode.UNAUTHENTICATED:
            return error
        with self._lock:
            if self._credentials is used and not self.closed.is_set():
                self._reload()
            if self._credentials == used:
                return error
        return ApiError(grpc.StatusCode.UNAVAILABLE, f"{error}; the credentials have changed since")

    def _authentication_error(self, credentials):
        """grpcio does not say why a server refused its health check, so this asks again."""
        with self._dial(credentials, ROUND_ROBIN) as channel:
            try:
                channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=1)
            except grpc.RpcError as failed:
                if failed.code() == grpc.StatusCode.UNAUTHENTICATED:
                    return ApiError.from_rpc(failed)
        return None

    def _reload(self):
        credentials = self._config.credentials()
        if credentials != self._credentials:
            channel = self._dial(credentials, SERVICE_CONFIG)
            # This cancels the calls and watches in flight, which then continue on the new channel.
            _close_channel(self._channel)
            self._channel = channel
        self._credentials = credentials

    def _dial(self, credentials, service_config):
        secure = grpc.ssl_channel_credentials(
            credentials.ca, credentials.key, credentials.certificate
        )
        if credentials.token:
            # Unlike the metadata of a call, this also authenticates the health checks.
            token = grpc.access_token_call_credentials(credentials.token)
            secure = grpc.composite_channel_credentials(secure, token)
        options = [*OPTIONS, ("grpc.service_config", json.dumps(service_config))]
        servers = self._config.servers
        if name := self._config.server_name or (len(servers) > 1 and SERVER_NAME):
            options.append(("grpc.default_authority", name))
        return grpc.secure_channel(_target(servers), secure, options)
