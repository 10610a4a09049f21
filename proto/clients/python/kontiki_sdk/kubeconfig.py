"""Reads kubeconfig files as kubectl does, and loads the credentials of a context."""

import base64
import binascii
import dataclasses
import datetime
import json
import logging
import math
import os
import subprocess
import time
import urllib.parse
from pathlib import Path

import yaml

from .errors import ConfigError

log = logging.getLogger(__package__)

# Fields that would change the route, the verification of servers or the client's identity.
UNSUPPORTED_FIELDS = (
    "insecure-skip-tls-verify",
    "proxy-url",
    "auth-provider",
    "username",
    "as",
    "as-uid",
    "as-groups",
    "as-user-extra",
)
# Certificates and tokens in files are rotated, so they are read again after this many seconds.
FILE_TTL = 60
EXEC_TIMEOUT = 60


@dataclasses.dataclass(frozen=True)
class Credentials:
    """The trusted CAs and the client's identity. `expires` is when to load them again."""

    ca: bytes = dataclasses.field(repr=False)
    certificate: bytes | None = dataclasses.field(repr=False)
    key: bytes | None = dataclasses.field(repr=False)
    token: str | None = dataclasses.field(repr=False)
    expires: float = dataclasses.field(compare=False)


@dataclasses.dataclass
class _Entry:
    """A cluster, user or context, with the directory that its relative paths start from."""

    kind: str
    name: str
    directory: Path
    fields: dict = dataclasses.field(repr=False)
    last_token: str | None = dataclasses.field(default=None, repr=False)
    token_file_failing: bool = False

    def __str__(self):
        return f"{self.kind} {self.name!r} in the kubeconfig"

    def read(self, field):
        if not self.fields.get(field):
            return None
        path = self.directory / self.fields[field]
        try:
            return path.read_bytes()
        except OSError as error:
            raise ConfigError(f"cannot read {path}, the {field} of {self}: {error}") from error

    def token(self):
        """As in client-go: the contents of `tokenFile`, its previous contents, or else `token`."""
        fallback = self.last_token or self.fields.get("token")
        try:
            self.last_token = (self.read("tokenFile") or b"").decode().strip() or self.last_token
            self.token_file_failing = False
        except ConfigError as error:
            if not fallback:
                raise
            if not self.token_file_failing:
                log.warning("cannot reload the token; using the last one: %s", error)
            self.token_file_failing = True
        return self.last_token or fallback

    def pem(self, field):
        if not (data := self.fields.get(f"{field}-data")):
            return self.read(field)
        try:
            return base64.b64decode("".join(data.split()), validate=True)
        except binascii.Error as error:
            raise ConfigError(f"{field}-data of {self} is not valid base64") from error

    def ca(self):
        if not (ca := self.pem("certificate-authority")):
            raise ConfigError(f"{self} has no certificate-authority: add the cluster's CA")
        return ca

    def address(self):
        server = self.fields.get("server") or ""
        try:
            url = urllib.parse.urlsplit(server)
            if url.scheme == "https" and url.hostname and url.path in ("", "/"):
                return url.hostname, url.port or 443
        except ValueError as error:
            raise ConfigError(f"{self} has the invalid server {server!r}: {error}") from error
        raise ConfigError(f"{self} has the server {server!r}: use the form https://HOST:PORT")

    def is_server_of(self, cluster):
        """`kontiki up` and `kontiki login` name the entry of each server CLUSTER-SUFFIX."""
        if self.kind != "cluster" or not self.name.startswith(f"{cluster.name}-"):
            return False
        fields = ("tls-server-name", "proxy-url")
        try:
            same_route = all(self.fields.get(f) == cluster.fields.get(f) for f in fields)
            return same_route and self.ca() == cluster.ca()
        except ConfigError:
            # An entry whose CA is unknown belongs to another cluster.
            return False


class Config:
    """One context of a kubeconfig.

    servers: the (host, port) of the context's cluster, and of that cluster's other servers.
    server_name: the `tls-server-name`, or None.
    namespace: the context's namespace.
    """

    def __init__(self, path: str | os.PathLike | None = None, context: str | None = None):
        """Reads `path`, or else $KUBECONFIG, ~/.kube/config or the kubeconfig of `kontiki up`."""
        current, entries = _merge([Path(path)] if path else _default_paths())
        if not (context := context or current):
            raise ConfigError("the kubeconfig has no current-context: name a context")
        fields = _find(entries, "context", context).fields
        self._cluster = cluster = _find(entries, "cluster", fields.get("cluster"))
        self._user = _find(entries, "user", fields.get("user"))
        others = [entry for entry in entries.values() if entry.is_server_of(cluster)]
        self.servers = list(dict.fromkeys(entry.address() for entry in [cluster, *others]))
        self.server_name = cluster.fields.get("tls-server-name") or None
        self.namespace = fields.get("namespace") or "default"

    def credentials(self) -> Credentials:
        """Reads the files that the context names, and runs its credential plugin."""
        user = self._user
        certificate = user.pem("client-certificate")
        key = user.pem("client-key")
        token = user.token()
        expires = time.time() + FILE_TTL
        # As in kubectl, other credentials take precedence over a plugin.
        if user.fields.get("exec") and not (token or certificate):
            status, expires = _run_plugin(user)
            token = status.get("token")
            certificate = (status.get("clientCertificateData") or "").encode()
            key = (status.get("clientKeyData") or "").encode()
        if bool(certificate) != bool(key):
            raise ConfigError(f"{user} needs both a client certificate and its key")
        if token and not (token.isascii() and token.isprintable()):
            raise ConfigError(f"the token of {user} is not printable ASCII")
        ca = self._cluster.ca()
        return Credentials(ca, certificate or None, key or None, token or None, expires)


def _default_paths():
    if listed := os.environ.get("KUBECONFIG"):
        candidates = [Path(path).expanduser() for path in listed.split(os.pathsep) if path]
        found = [path for path in candidates if path.exists()]
    else:
        data_dir = Path(os.environ.get("KONTIKI_DATA_DIR") or Path.home() / ".kontiki")
        candidates = [Path.home() / ".kube/config", data_dir / "kubeconfig"]
        found = [path for path in candidates if path.exists()][:1]
    if not found:
        tried = ", ".join(map(str, candidates))
        raise ConfigError(f"no kubeconfig found at {tried}: set KUBECONFIG to one")
    return found


def _merge(paths):
    """Returns the current context and the entries by kind and name. The first of each wins."""
    current = None
    entries = {}
    for path in paths:
        try:
            with path.open("rb") as stream:
                file = yaml.safe_load(stream) or {}
            current = current or file.get("current-context")
            for kind in ("cluster", "user", "context"):
                for item in file.get(f"{kind}s") or ():
                    fields = dict(item.get(kind) or {})
                    entry = _Entry(kind, str(item.get("name")), path.absolute().parent, fields)
                    entries.setdefault((kind, entry.name), entry)
        except (OSError, yaml.YAMLError, AttributeError, TypeError, ValueError) as error:
            raise ConfigError(f"cannot read the kubeconfig {path}: {error}") from error
    return current, entries


def _find(entries, kind, name):
    if not (entry := entries.get((kind, name))):
        available = [other for other_kind, other in entries if other_kind == kind]
        raise ConfigError(f"{kind} {name!r} not found in the kubeconfig; available: {available}")
    for field in UNSUPPORTED_FIELDS:
        if entry.fields.get(field):
            raise ConfigError(
                f"{entry} sets `{field}`, which is not supported: use a context without it"
            )
    return entry


def _run_plugin(user):
    """Returns the status of the plugin's ExecCredential, and when it expires."""
    plugin = user.fields["exec"]
    command = plugin.get("command") or ""
    if plugin.get("interactiveMode") == "Always" or plugin.get("provideClusterInfo"):
        raise ConfigError(
            f"the credential plugin of {user} needs `interactiveMode: Always` or "
            "`provideClusterInfo`, which is not supported: use a token or a client certificate"
        )
    request = {
        "apiVersion": plugin.get("apiVersion"),
        "kind": "ExecCredential",
        "spec": {"interactive": False},
    }
    try:
        env = {pair["name"]: pair["value"] for pair in plugin.get("env") or ()}
        output = subprocess.run(
            [user.directory / command if "/" in command else command, *(plugin.get("args") or ())],
            env={**os.environ, **env, "KUBERNETES_EXEC_INFO": json.dumps(request)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            timeout=EXEC_TIMEOUT,
            check=True,
        )
        status = dict(json.loads(output.stdout)["status"])
        if not (status.get("token") or status.get("clientCertificateData")):
            raise ValueError("it printed neither a token nor a client certificate")
        expiry = status.get("expirationTimestamp")
        return status, datetime.datetime.fromisoformat(expiry).timestamp() if expiry else math.inf
    except (OSError, subprocess.SubprocessError, KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"the credential plugin {command} of {user} failed: {error}") from error
