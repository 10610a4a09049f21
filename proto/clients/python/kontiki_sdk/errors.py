"""The exceptions of this package."""

import grpc
from google.rpc import error_details_pb2, status_pb2


class ConfigError(Exception):
    """The kubeconfig or its credentials cannot be used."""


class LeaseLost(Exception):
    """The term of a leader has ended."""


class ApiError(Exception):
    """A failed call, with the fields of its Kubernetes Status.

    code: the `grpc.StatusCode`.
    reason: such as "NotFound" or "Conflict". Empty if the error did not come from a server.
    http_status: the status that the REST API would have returned, or 0.
    causes: a (field, message) pair for each invalid field.
    retry_after: the seconds that the server asks the client to wait, or None.
    """

    def __init__(self, code: grpc.StatusCode, message: str):
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.reason = ""
        self.http_status = 0
        self.causes: list[tuple[str, str]] = []
        self.retry_after: float | None = None

    def __str__(self):
        return f"{self.reason or self.code.name}: {self.message}"

    @classmethod
    def from_rpc(cls, failed: grpc.RpcError) -> "ApiError":
        """Converts the error of a grpcio call."""
        error = cls(failed.code(), failed.details() or "")
        # The stubs of grpcio do not know that each entry is a pair.
        trailers: dict[str, bytes] = dict(failed.trailing_metadata() or ())  # type: ignore[arg-type]
        encoded = trailers.get("grpc-status-details-bin", b"")
        for detail in status_pb2.Status.FromString(encoded).details:
            if detail.Unpack(info := error_details_pb2.ErrorInfo()):
                error.reason = info.reason
                error.http_status = int(info.metadata.get("http", "0"))
            elif detail.Unpack(request := error_details_pb2.BadRequest()):
                error.causes = [(v.field, v.description) for v in request.field_violations]
            elif detail.Unpack(retry := error_details_pb2.RetryInfo()):
                error.retry_after = retry.retry_delay.ToTimedelta().total_seconds()
        return error

    @property
    def is_transient(self) -> bool:
        """Whether the same request can succeed later, or at another server."""
        if self.code == grpc.StatusCode.UNAVAILABLE or self.http_status == 429:
            return True
        # gRPC also reports a broken connection with these codes. A server's errors have a status.
        broken = (grpc.StatusCode.CANCELLED, grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
        return self.code in broken and not self.http_status
