"""An admission webhook that keeps a write in flight. usage: gate.py DATA_DIR. It prints its port.

If the file NAMESPACE.armed exists, the next write in that namespace that greets "held" renames it
to NAMESPACE.holding, and waits until that is removed. Then it creates NAMESPACE.passed.
"""

import json
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

directory = Path(sys.argv[1])


def hold(request):
    """Returns whether the write was held."""
    armed = directory / f"{request['namespace']}.armed"
    if request["object"]["data"]["message"] != "Hello, held!" or not armed.exists():
        return False
    holding = armed.rename(armed.with_suffix(".holding"))
    while holding.exists():
        time.sleep(0.02)
    return True


class Gate(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        was_held = hold(request)
        body = json.dumps(review | {"response": {"uid": request["uid"], "allowed": True}}).encode()
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)
        if was_held:
            (directory / f"{request['namespace']}.passed").touch()


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*(directory / f"pki/server-1-127.0.0.1.{suffix}" for suffix in ("crt", "key")))
server = ThreadingHTTPServer(("127.0.0.1", 0), Gate)
# A handshake with a frozen server must block only its own thread.
server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
print(server.server_port, flush=True)
server.serve_forever()
