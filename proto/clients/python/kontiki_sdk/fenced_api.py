"""A leader's verbs, which send each write as a transaction."""

import dataclasses
import json

from google.protobuf import json_format
from google.protobuf.message import Message

from . import manifest, to_manifest
from .api import Api, method_name
from .errors import ApiError
from .fence import RESOURCES, json_bytes

# The subresources whose objects are of another kind than their parent, with its API version.
API_VERSIONS = {"scale": "autoscaling/v1", "binding": "v1", "eviction": "policy/v1"}


@dataclasses.dataclass(frozen=True)
class FencedApi(Api):
    """A transaction has no typed objects, so this converts them to and from JSON."""

    _api_version: str
    _plural: str
    _kind: str

    def _write_message(self, verb, subresource, message, source, request, timeout):
        ref = self._ref(message.metadata.namespace, message.metadata.name, subresource)
        body = self._encode(message, source, ref["subresource"])
        if verb == "Update" and isinstance(source, Message) and ref["subresource"] != "scale":
            body = self._restore(body, ref, timeout)
        write = request | {"object": {"raw": json_bytes(body)}}
        write |= ref if verb == "Create" else {"ref": ref}
        if verb == "Apply":
            write["field_manager"] = request["options"]["field_manager"]
        return self._transact(verb, subresource, write, timeout)

    def _call(self, verb, subresource, request, timeout):
        if verb not in ("Patch", "Delete"):
            return super()._call(verb, subresource, request, timeout)
        write = dict(request)
        write["ref"] = self._ref(write.pop("namespace"), write.pop("name"), subresource)
        if verb == "Patch":
            write["patch"] = json_bytes(json.loads(write["patch"]))
        return self._transact(verb, subresource, write, timeout)

    def _ref(self, namespace, name, subresource):
        group, _, version = self._api_version.rpartition("/")
        return {
            "resource": {"group": group, "version": version, "resource": self._plural},
            "namespace": namespace,
            "name": name,
            "subresource": subresource.lower(),
        }

    def _encode(self, message, source, subresource):
        body = _with_empty_values(to_manifest.dump(message), source)
        if subresource in API_VERSIONS:
            return body | {"apiVersion": API_VERSIONS[subresource], "kind": message.DESCRIPTOR.name}
        return body | {"apiVersion": self._api_version, "kind": self._kind}

    def _restore(self, body, ref, timeout):
        get = {"ref": ref | {"subresource": ""}}
        try:
            stored = json.loads(self._client.call(f"{RESOURCES}/Get", get, timeout=timeout).raw)
        except ApiError as error:
            if error.reason != "NotFound":
                raise
            return body
        seen = self.message()
        _decode(stored, seen)
        return to_manifest.restore(body, to_manifest.dump(seen), stored)

    def _transact(self, verb, subresource, write, timeout):
        method = self._client._method(self.service, method_name(verb, subresource), timeout)
        request = {"writes": [{verb.lower(): write}]}
        [result] = self._client.call(f"{RESOURCES}/Transact", request, timeout=timeout).objects
        written = json.loads(result.raw)
        response = method.response()
        if verb == "Delete":
            _decode(written, response.object)
            response.gone = _is_gone(written)
        elif response.DESCRIPTOR.fields:
            _decode(written, response)
        return response


def _with_empty_values(dumped, source):
    """Adds the empty lists and maps of `source`, which a CRD can require and a message drops."""
    if isinstance(dumped, list) and isinstance(source, list):
        return [_with_empty_values(*pair) for pair in zip(dumped, source, strict=True)]
    if not (isinstance(dumped, dict) and isinstance(source, dict)):
        return dumped
    empty = {key: value for key, value in source.items() if value in ([], {})}
    return empty | {key: _with_empty_values(dumped[key], source.get(key)) for key in dumped}


def _decode(obj, message):
    """The write has been committed, so an object that does not fit is marked, as a server does."""
    try:
        manifest.parse(obj, message, ignore_unknown_fields=True)
    except json_format.ParseError as error:
        message.Clear()
        manifest.parse({"metadata": obj["metadata"]}, message, ignore_unknown_fields=True)
        message.metadata.selfLink = f"partial: {error}"


def _is_gone(deleted):
    """Derives what a DeleteResponse says, and a transaction does not."""
    metadata = deleted["metadata"]
    waits = metadata.get("finalizers") or metadata.get("deletionGracePeriodSeconds")
    # A Namespace has further finalizers in its spec.
    return not (metadata.get("deletionTimestamp") and (waits or deleted["kind"] == "Namespace"))
