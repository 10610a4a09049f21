"""A gRPC proxy for one server that injects the failures that clients must survive.

usage: lossy_proxy.py SERVER PKI_DIR. It prints its port, and calls the server as the administrator.

- The first response to each distinct create is lost, after the server has committed it.
- A watch ends as expired instead of reporting that an object named `unseen` has been deleted.
- A watch breaks after it has delivered an object named `break`, once for each kind of request.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from google.rpc import error_details_pb2, status_pb2

OUT_OF_RANGE = 11
# The start of every kind of watch response whose type is DELETED.
DELETED = b"\x08\x03"

address, pki = sys.argv[1], Path(sys.argv[2])
ca, key, cert = ((pki / name).read_bytes() for name in ("ca.crt", "admin.key", "admin.crt"))
upstream = grpc.secure_channel(address, grpc.ssl_channel_credentials(ca, key, cert))
seen = set()


def is_first(*what):
    first = what not in seen
    seen.add(what)
    return first


def expire(context):
    status = status_pb2.Status(code=OUT_OF_RANGE, message="too old")
    status.details.add().Pack(error_details_pb2.ErrorInfo(reason="Expired", metadata={"http": "410"}))
    context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
    context.abort(grpc.StatusCode.OUT_OF_RANGE, status.message)


def forward(method, request, context):
    metadata = [pair for pair in context.invocation_metadata() if pair[0] == "idempotency-key"]
    call = upstream.unary_stream(method)(request, metadata=metadata)
    context.add_callback(call.cancel)
    try:
        for response in call:
            if method.endswith("/Create") and is_first(request):
                context.abort(grpc.StatusCode.UNAVAILABLE, "the response is lost")
            is_watch = method.endswith("/Watch")
            if is_watch and response.startswith(DELETED) and b"unseen" in response:
                expire(context)
            yield response
            if is_watch and b"break" in response and is_first(method):
                context.abort(grpc.StatusCode.UNAVAILABLE, "the watch is broken")
    except grpc.RpcError as error:
        context.set_trailing_metadata(error.trailing_metadata())
        context.abort(error.code(), error.details())


class Proxy(grpc.GenericRpcHandler):
    def service(self, details):
        return grpc.unary_stream_rpc_method_handler(lambda *call: forward(details.method, *call))


server = grpc.server(ThreadPoolExecutor(32), [Proxy()])
identity = tuple((pki / f"server-1-127.0.0.1.{suffix}").read_bytes() for suffix in ("key", "crt"))
print(server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([identity])), flush=True)
server.start()
server.wait_for_termination()
