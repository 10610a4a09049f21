"""The entry point: a connection to a cluster."""

import contextlib
import logging
from collections.abc import Callable, Iterator

from .api import Api
from .connection import Connection
from .election import Candidate
from .fence import RESOURCES, Fence
from .fenced_api import FencedApi
from .informer import Key
from .kubeconfig import Config
from .schema import Schema

log = logging.getLogger(__package__)

ENDLESS_METHODS = ("Watch", "Survey")
READ_PREFIXES = ("Get", "List")


def _log_warning(text):
    log.warning("%s", text)


class Client:
    """A thread-safe client of all servers of a cluster.

    timeout: the default deadline of a call in seconds, including its retries.
    on_warning: receives each warning of the servers. By default, warnings are logged.
    """

    def __init__(
        self,
        config: Config,
        *,
        timeout: float = 30,
        on_warning: Callable[[str], None] = _log_warning,
    ):
        self.namespace = config.namespace
        self.timeout = timeout
        self._config = config
        self._on_warning = on_warning
        self._connection = Connection(config, on_warning)
        self._schema = Schema(self._connection)

    @classmethod
    def from_kubeconfig(cls, path=None, context=None, **options) -> "Client":
        """Short for `Client(Config(path, context), **options)`."""
        return cls(Config(path, context), **options)

    def api(self, api_version: str, plural: str) -> Api:
        """Looks up a resource type, such as ("apps/v1", "deployments")."""
        group, _, version = api_version.rpartition("/")
        for found in self.call("kontiki.api.v1.Discovery/ListResourceTypes", {}).types:
            resource = found.resource
            if (resource.group, resource.version, resource.resource) != (group, version, plural):
                continue
            if not found.service:
                raise LookupError(f"{api_version} is aggregated: call kontiki.api.v1.Resources")
            return self._api(api_version, found)
        raise LookupError(f"the cluster has no {plural} in {api_version}: is its CRD installed?")

    def call(self, method: str, request: dict, *, timeout: float | None = None):
        """Calls a method such as "kontiki.api.v1.Resources/Transact", with retries.

        Returns the response, or the list of all responses if the method streams them.
        """
        service, _, name = method.partition("/")
        if name in ENDLESS_METHODS or service == "kontiki.api.v1.Streams":
            raise ValueError(f"{method} cannot be retried as a whole: use Api.watch, or grpcio")
        timeout = self.timeout if timeout is None else timeout
        found = self._method(service, name, timeout)
        is_write = not name.startswith(READ_PREFIXES)
        encoded = self._connection.call(found.path, found.encode(request), timeout, is_write)
        responses = [found.response.FromString(message) for message in encoded]
        return responses if found.is_streaming else responses[0]

    @contextlib.contextmanager
    def lead(
        self,
        name: str,
        namespace: str | None = None,
        *,
        identity: str | None = None,
        lease_duration: int = 15,
        retry_period: float = 2,
    ) -> Iterator["Leader"]:
        """Waits until this replica holds a Lease, renews it in the `with` block, and releases it.

        identity: by default, the host name with a random suffix.
        lease_duration: the seconds that the Lease must stay unchanged before another replica takes
            it. The leader gives up after two thirds of them without a renewal.
        retry_period: the seconds between attempts to acquire or renew the Lease.
        """
        key = Key(namespace or self.namespace, name)
        candidate = Candidate(self, key, identity, lease_duration, retry_period)
        # The leader has its own connection, so that closing it ends only the leader's watches.
        with (
            Leader(self._config, timeout=self.timeout, on_warning=self._on_warning) as leader,
            candidate.term(on_loss=leader._connection.close) as fence,
        ):
            leader.namespace = self.namespace
            leader.identity = candidate.identity
            leader._fence = fence
            # Messages can pass between the two clients only if they have the same classes.
            leader._schema = self._schema
            yield leader

    def close(self):
        """Cancels all calls, and ends all watches."""
        self._connection.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def _method(self, service, name, timeout=None):
        return self._schema.method(service, name, timeout or self.timeout)

    def _api(self, api_version, found):
        return Api(self, found.service, found.namespaced)


class Leader(Client):
    """A client whose writes the servers commit only while its term lasts. `Client.lead` yields one.

    Once the Lease is lost, its calls and watches raise `LeaseLost`.
    """

    identity: str
    _fence: Fence

    def call(self, method: str, request: dict, *, timeout: float | None = None):
        """Like `Client.call`, but the only write is Transact."""
        call = super().call
        if method.partition("/")[2].startswith(READ_PREFIXES):
            return call(method, request, timeout=timeout)
        if method != f"{RESOURCES}/Transact":
            raise ValueError(f"cannot fence {method}: use Transact, an Api or the original client")
        return self._fence.transact(lambda fenced: call(method, fenced, timeout=timeout), request)

    def _api(self, api_version, found):
        plural = found.resource.resource
        return FencedApi(self, found.service, found.namespaced, api_version, plural, found.kind)
