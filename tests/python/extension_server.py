"""An extension API server that keeps the resource `gadgets.ext.test/v1` in memory.

usage: extension_server.py CERT KEY. It prints its port, and exits when its standard input closes.

A list returns one object per page. The namespace of every object is `default`.
"""

import copy
import json
import ssl
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

ROOT = "/apis/ext.test/v1"
RESOURCE = {
    "name": "gadgets",
    "singularName": "gadget",
    "kind": "Gadget",
    "namespaced": True,
    "verbs": ["create", "delete", "get", "list", "patch", "watch"],
}
FINALIZERS = {"Orphan": "orphan", "Foreground": "foregroundDeletion"}
# Far above the revisions of the cluster's own store.
FIRST_VERSION = 10**9

objects = {}
events = []
changed = threading.Condition()


def commit(kind, gadget):
    metadata = gadget["metadata"]
    metadata["resourceVersion"] = str(FIRST_VERSION + len(events) + 1)
    objects[metadata["name"]] = gadget
    if "deletionTimestamp" in metadata and not metadata.get("finalizers"):
        kind = "DELETED"
        del objects[metadata["name"]]
    events.append({"type": kind, "object": copy.deepcopy(gadget)})
    changed.notify_all()
    return 200, gadget


def failure(code, reason):
    status = {"kind": "Status", "apiVersion": "v1", "status": "Failure"}
    return code, {**status, "code": code, "reason": reason}


def list_page(after):
    names = sorted(name for name in objects if name > after)
    metadata = {"resourceVersion": str(FIRST_VERSION + len(events))}
    if len(names) > 1:
        metadata["continue"] = names[0]
    page = {"kind": "GadgetList", "apiVersion": "ext.test/v1", "metadata": metadata}
    return 200, {**page, "items": [objects[name] for name in names[:1]]}


def serve_object(method, gadget, body):
    metadata = gadget["metadata"]
    expected = body.get("preconditions") or body.get("metadata") or {}
    for key in ("uid", "resourceVersion"):
        if expected.get(key) not in (None, metadata[key]):
            return failure(409, "Conflict")
    if method == "GET":
        return 200, gadget
    if method == "PATCH":
        merged = {**metadata, **body["metadata"]}
        gadget["metadata"] = {k: v for k, v in merged.items() if v is not None}
    else:
        metadata["deletionTimestamp"] = "2020-01-01T00:00:00Z"
        if finalizer := FINALIZERS.get(body.get("propagationPolicy")):
            metadata.setdefault("finalizers", []).append(finalizer)
    return commit("MODIFIED", gadget)


def serve(method, path, query, body):
    name = path.rsplit("/", 1)[1]
    if path == ROOT:
        discovery = {"kind": "APIResourceList", "apiVersion": "v1"}
        return 200, {**discovery, "groupVersion": "ext.test/v1", "resources": [RESOURCE]}
    if name == "gadgets" and method == "POST":
        body["metadata"].update(uid=str(uuid.uuid4()), namespace="default")
        return commit("ADDED", body)
    if name == "gadgets":
        return list_page(query.get("continue", ""))
    if name in objects:
        return serve_object(method, objects[name], body)
    return failure(404, "NotFound")


class Handler(BaseHTTPRequestHandler):
    def read_body(self):
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:size]
        return body

    def reply(self):
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        body = json.loads(self.read_body() or "{}")
        if "watch" in query:
            self.watch(int(query["resourceVersion"]) - FIRST_VERSION)
        with changed:
            code, result = serve(self.command, url.path, query, body)
            encoded = json.dumps(result).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(encoded))
        self.end_headers()
        self.wfile.write(encoded)

    def watch(self, sent):
        self.send_response(200)
        self.end_headers()
        while True:
            with changed:
                while len(events) <= sent:
                    changed.wait()
            self.wfile.write(json.dumps(events[sent]).encode() + b"\n")
            sent += 1

    do_GET = do_POST = do_PATCH = do_DELETE = reply


server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*sys.argv[1:])
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
