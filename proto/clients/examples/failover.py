"""Creates a ConfigMap every 100 ms and watches them, with plain grpcio, while servers fail.

It needs the files that docs/how-to/grpc.md describes, service-config.json, and KONTIKI_SERVERS=IP:PORT,...
"""

import json
import os
import threading
import time
import uuid
from pathlib import Path

import grpc
import resources_pb2 as api
import resources_pb2_grpc as rpc

KIND = api.Resource(version="v1", resource="configmaps")
FAILOVER = ("kontiki-failover", "true")


def connect():
    ca, key, cert = (Path(name).read_bytes() for name in ("ca.crt", "admin.key", "admin.crt"))
    options = [
        ("grpc.default_authority", "kubernetes"),
        ("grpc.keepalive_time_ms", 500),
        ("grpc.keepalive_timeout_ms", 1000),
        ("grpc.http2.ping_timeout_ms", 1000),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.max_reconnect_backoff_ms", 1000),
        ("grpc.service_config", Path("service-config.json").read_text()),
    ]
    target = "ipv4:" + os.environ["KONTIKI_SERVERS"]
    return grpc.secure_channel(target, grpc.ssl_channel_credentials(ca, key, cert), options)


def report(verb, obj):
    print(f"{verb} {json.loads(obj.raw)['metadata']['name']}\n", end="", flush=True)


def wait_or_raise(error):
    if error.code() != grpc.StatusCode.UNAVAILABLE:
        raise error
    time.sleep(0.1)


def watch(resources):
    request = api.WatchRequest(resource=KIND, label_selector="example=python", bookmarks=True)
    while True:
        try:
            for change in resources.Watch(request, metadata=[FAILOVER]):
                request.after_revision = change.revision
                if change.type == api.ADDED:
                    report("watched", change.object)
        except grpc.RpcError as error:
            wait_or_raise(error)


def create(resources):
    metadata = {"generateName": "python-", "labels": {"example": "python"}}
    body = json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}).encode()
    request = api.CreateRequest(resource=KIND, namespace="default", object=api.Object(raw=body))
    key = ("idempotency-key", uuid.uuid4().hex)
    # The library gives up after five attempts, which an election can outlast.
    while True:
        try:
            return resources.Create(request, metadata=[FAILOVER, key], timeout=30)
        except grpc.RpcError as error:
            wait_or_raise(error)


resources = rpc.ResourcesStub(connect())
watcher = threading.Thread(target=watch, args=[resources], daemon=True)
watcher.start()
while watcher.is_alive():
    report("created", create(resources))
    time.sleep(0.1)
raise SystemExit(1)
