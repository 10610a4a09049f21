"""The names that the package exports."""

from .api import Api, ObjectList
from .client import Client, Leader
from .controller import Controller, WorkQueue
from .documents import parse_manifests
from .errors import ApiError, ConfigError, LeaseLost
from .informer import Informer, InformerClosed, Key
from .kubeconfig import Config
from .watch import Event, EventType, Watch
