"""A thin client for Kontiki's gRPC API. docs/how-to/grpc-clients.md in Kontiki's repository is its manual.

    with kontiki_sdk.Client.from_kubeconfig() as client:
        for pod in client.api("v1", "pods").list().items:
            print(pod.metadata.name)
"""

from .api import Api, ObjectList
from .client import Client, Leader
from .controller import Controller, WorkQueue
from .documents import parse_manifests
from .errors import ApiError, ConfigError, LeaseLost
from .informer import Informer, InformerClosed, Key
from .kubeconfig import Config
from .watch import Event, EventType, Watch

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
