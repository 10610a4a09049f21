"""Sends a request every 50 ms until it is killed: request_loop.py METHOD URL [CA CERT KEY].

Prints a line for each request: its start and its duration in seconds, and its status or error. No
request is repeated. A PATCH changes the ConfigMap at URL, and a GET opens a new connection.
"""

import http.client
import itertools
import json
import ssl
import sys
import time
import urllib.parse

method, url, *tls = sys.argv[1:]
url = urllib.parse.urlsplit(url)
if tls:
    context = ssl.create_default_context(cafile=tls[0])
    context.load_cert_chain(*tls[1:])
    connection = http.client.HTTPSConnection(url.netloc, timeout=15, context=context)
else:
    connection = http.client.HTTPConnection(url.netloc, timeout=15)

for number in itertools.count():
    body = json.dumps({"data": {"n": str(number)}}) if method == "PATCH" else None
    start = time.monotonic()
    try:
        connection.request(method, url.path, body, {"Content-Type": "application/merge-patch+json"})
        response = connection.getresponse()
        text = response.read()
        status = "ok" if response.status == 200 else f"{response.status} {text[:300]!r}"
    except (OSError, http.client.HTTPException) as error:
        status = repr(error)
    print(f"{start:.4f} {time.monotonic() - start:.4f} {status}", flush=True)
    if method == "GET" or status != "ok":
        connection.close()
    time.sleep(0.05)
