"""Starts a request every 50 ms until it is killed: open_loop.py URL [CA TOKEN].

Unlike request_loop.py, whose output it has, it does not wait for the previous request. No request
is repeated. dns://SERVER/NAME is a query, and http:// is a GET on a new connection. https://
applies the ConfigMaps URL-0 to URL-19 in turn, and keeps its connections. CA and TOKEN are files.
"""

import errno
import http.client
import itertools
import json
import queue
import select
import socket
import ssl
import sys
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

INTERVAL = 0.05
# How long the resolvers of glibc and musl wait.
TIMEOUT = 5

url = urllib.parse.urlsplit(sys.argv[1])
ports = itertools.cycle(range(20_000, 32_000))
idle = queue.LifoQueue()
if url.scheme == "https":
    context = ssl.create_default_context(cafile=sys.argv[2])
    token = Path(sys.argv[3]).read_text().strip()


def query(_number):
    name = b"".join(bytes([len(label)]) + label.encode() for label in url.path[1:].split("."))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(TIMEOUT)
        client.connect((url.hostname, 53))
        client.send(b"\0\1\1\0\0\1\0\0\0\0\0\0" + name + b"\0\0\1\0\1")
        response = client.recv(512)
    return "ok" if response[7] else f"response code {response[3] & 15}"


def status_of(response):
    text = response.read()
    return "ok" if response.status in (200, 201) else f"{response.status} {text[:300]!r}"


def connect():
    """Uses the next free port. The kernel can reuse one within seconds, and for two minutes,
    conntrack would send it to the same endpoint that did not answer before."""
    while True:
        try:
            return socket.create_connection((url.hostname, url.port), TIMEOUT, ("", next(ports)))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise


def get(_number):
    connection = http.client.HTTPConnection(url.netloc)
    connection.sock = connect()
    connection.request("GET", url.path, headers={"Connection": "close"})
    return status_of(connection.getresponse())


def take_connection():
    """Like Go's client, does not use a connection that the server has closed."""
    while True:
        try:
            connection = idle.get_nowait()
        except queue.Empty:
            return http.client.HTTPSConnection(url.netloc, timeout=TIMEOUT, context=context)
        if connection.sock and not select.select([connection.sock], [], [], 0)[0]:
            return connection
        connection.close()


def apply(number):
    connection = take_connection()
    path = f"{url.path}-{number % 20}"
    body = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"n": str(number)}}
    body["metadata"] = {"name": path.rsplit("/", 1)[1]}
    headers = {"Content-Type": "application/apply-patch+yaml", "Authorization": f"Bearer {token}"}
    connection.request("PATCH", f"{path}?fieldManager=test&force=true", json.dumps(body), headers)
    status = status_of(connection.getresponse())
    if idle.qsize() < 2:
        idle.put(connection)
    return status


def send(number):
    start = time.monotonic()
    try:
        status = {"dns": query, "http": get, "https": apply}[url.scheme](number)
    except (OSError, IndexError, http.client.HTTPException) as error:
        status = repr(error)
    print(f"{start:.4f} {time.monotonic() - start:.4f} {status}\n", end="", flush=True)


with ThreadPoolExecutor(max_workers=256) as pool:
    for count in itertools.count():
        pool.submit(send, count)
        time.sleep(INTERVAL - time.monotonic() % INTERVAL)
