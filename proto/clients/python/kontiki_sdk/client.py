"""The entry point: a connection to a cluster."""

import logging
from collections.abc import Callable

from .api import Api
from .connection import Connection
from .kubeconfig import Config
from .schema import Schema

log = logging.getLogger(__package__)

ENDLESS_METHODS = ("Watch", "Survey")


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
            return Api(self, found.service, found.namespaced)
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
        is_write = not name.startswith(("Get", "List"))
        encoded = self._connection.call(found.path, found.encode(request), timeout, is_write)
        responses = [found.response.FromString(message) for message in encoded]
        return responses if found.is_streaming else responses[0]

    def close(self):
        """Cancels all calls, and ends all watches."""
        self._connection.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def _method(self, service, name, timeout=None):
        return self._schema.method(service, name, timeout or self.timeout)
