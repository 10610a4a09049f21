"""A thin client for Kontiki's gRPC API. docs/how-to/grpc-clients.md in Kontiki's repository is its manual.

    with kontiki_sdk.Client.from_kubeconfig() as client:
        for pod in client.api("v1", "pods").list().items:
            print(pod.metadata.name)
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._exports import *

__all__ = [
    "Api",
    "ApiError",
    "Client",
    "Config",
    "ConfigError",
    "Controller",
    "Event",
    "EventType",
    "Informer",
    "InformerClosed",
    "Key",
    "Leader",
    "LeaseLost",
    "ObjectList",
    "Watch",
    "WorkQueue",
    "parse_manifests",
]


def __getattr__(name):
    # Every pytest run imports this package for its plugin, so gRPC is loaded only on first use.
    if name in __all__:
        return getattr(import_module("._exports", __name__), name)
    if name.isidentifier() and find_spec(f".{name}", __name__):
        return import_module(f".{name}", __name__)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__():
    return sorted({*globals(), *__all__})
