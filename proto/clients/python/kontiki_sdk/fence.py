"""The condition that a Lease still records one leader's term.

It is a dry run of a JSON patch that only tests fields. A check of the Lease's revision would fail
after each renewal, and change the request between the retries of one idempotency key.
"""

import base64
import json

from .errors import ApiError, LeaseLost

RESOURCES = "kontiki.api.v1.Resources"
TERM_FIELDS = ("holderIdentity", "acquireTime", "leaseTransitions")
FAILED_TEST = ("Invalid", "NotFound")
MAX_FENCED_WRITES = 499
DEPOSED = "it has been taken over or deleted"


def json_bytes(value) -> str:
    """Encodes JSON for a `bytes` field of a request that is a dict."""
    text = json.dumps(value, default=lambda time: time.isoformat())
    return base64.b64encode(text.encode()).decode()


class Fence:
    """ref: the Lease. term: its spec as the leader has written it."""

    def __init__(self, ref, term):
        self._ref = ref
        self._tests = [{"op": "test", "path": f"/spec/{f}", "value": term[f]} for f in TERM_FIELDS]

    def lost(self, cause) -> LeaseLost:
        return LeaseLost(f"lost the lease {self._ref['namespace']}/{self._ref['name']}: {cause}")

    def update_lease(self, client, fields, timeout):
        """Sets fields of the Lease's spec, or raises LeaseLost."""
        try:
            client.call(f"{RESOURCES}/Patch", self._patch(fields), timeout=timeout)
        except ApiError as error:
            if error.reason in FAILED_TEST:
                raise self.lost(DEPOSED) from None
            raise

    def transact(self, send, request):
        """Adds the condition to a transaction, and passes that to `send`."""
        if len(request.get("writes", ())) > MAX_FENCED_WRITES:
            limit = f"at most {MAX_FENCED_WRITES} writes, because its fence is one more"
            raise ValueError(f"a leader's transaction can have {limit}")
        condition = {"patch": self._patch({}) | {"options": {"dry_run": True}}}
        try:
            # The condition is last, so that the server reads the Lease after any slow webhook.
            response = send(request | {"writes": [*request.get("writes", ()), condition]})
        except ApiError as error:
            # The error of a transaction starts with the object that has caused it.
            lease = f'leases.coordination.k8s.io "{self._ref["name"]}"'
            if error.reason in FAILED_TEST and error.message.startswith(lease):
                # That can also be a Lease of another namespace.
                try:
                    send({"writes": [condition]})
                except ApiError:
                    raise self.lost(DEPOSED) from None
            raise
        del response.objects[-1]
        return response

    def _patch(self, fields):
        changes = [{"op": "add", "path": f"/spec/{f}", "value": fields[f]} for f in fields]
        return {"ref": self._ref, "type": "JSON_PATCH", "patch": json_bytes(self._tests + changes)}
