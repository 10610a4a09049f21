"""The verbs of one resource type."""

import dataclasses
import json
from typing import Any, NamedTuple

from google.protobuf.message import Message

from . import manifest
from .documents import parse_if_text
from .watch import Watch

WRITE_OPTIONS = {"dry_run", "fence_term", "field_manager", "field_validation"}


class ObjectList(NamedTuple):
    """All matching objects at one revision."""

    items: list[Message]
    revision: int


@dataclasses.dataclass(frozen=True)
class Api:
    """The typed service of a resource type. `Client.api` returns one.

    An object is an `Api.message`, a dict (a manifest, or the message's JSON), or a manifest's text.
    `subresource` is the end of a method's name, such as "status" for UpdateStatus. `options` are
    the fields of `kontiki.api.v1.WriteOptions`, such as `dry_run=True`.

    A verb for one object defaults to the context's namespace. Lists and watches default to all.
    """

    _client: Any = dataclasses.field(repr=False)
    service: str
    namespaced: bool

    @property
    def message(self) -> type[Message]:
        """The class of this type's objects."""
        return self._client._method(self.service, "Get").response

    def get(self, name, namespace=None, *, subresource="", fields=(), timeout=None) -> Message:
        request = {**self._target(name, namespace), "fields": _paths(fields)}
        return self._call("Get", subresource, request, timeout)

    def list(
        self, namespace=None, *, label_selector="", field_selector="", fields=(), timeout=None
    ) -> ObjectList:
        request = _selection(namespace, label_selector, field_selector, fields)
        pages = self._call("List", "", request, timeout)
        return ObjectList([item for page in pages for item in page.items], pages[0].revision)

    def watch(
        self, namespace=None, *, label_selector="", field_selector="", fields=(), after_revision=0
    ) -> Watch:
        """Watches the changes after a revision. With 0, it starts with all existing objects."""
        method = self._client._method(self.service, "Watch")
        request = _selection(namespace, label_selector, field_selector, fields)
        return Watch(self._client._connection, method, request, after_revision)

    def create(self, obj, *, subresource="", timeout=None, **options) -> Message:
        return self._write("Create", subresource, obj, {"options": options}, timeout)

    def update(self, obj, *, subresource="", timeout=None, **options) -> Message:
        """Fails with the reason Conflict if the object has changed since its resourceVersion."""
        return self._write("Update", subresource, obj, {"options": options}, timeout)

    def apply(
        self, obj, *, field_manager, force=False, subresource="", timeout=None, **options
    ) -> Message:
        request = {"force": force, "options": {"field_manager": field_manager, **options}}
        return self._write("Apply", subresource, obj, request, timeout)

    def patch(
        self,
        name,
        patch,
        namespace=None,
        *,
        type="MERGE_PATCH",
        subresource="",
        timeout=None,
        **options,
    ) -> Message:
        """`patch` is Kubernetes JSON. The other types are JSON_PATCH and STRATEGIC_MERGE_PATCH."""
        request = {"type": type, "patch": json.dumps(parse_if_text(patch)), "options": options}
        return self._call("Patch", subresource, self._target(name, namespace) | request, timeout)

    def delete(self, name, namespace=None, *, timeout=None, **request) -> Message:
        """`request` has write options, and the other fields of `kontiki.typed.v1.DeleteRequest`."""
        if options := {key: request.pop(key) for key in WRITE_OPTIONS & request.keys()}:
            request["options"] = request.get("options", {}) | options
        return self._call("Delete", "", self._target(name, namespace) | request, timeout)

    def _target(self, name, namespace):
        default = self._client.namespace if self.namespaced else ""
        return {"name": name, "namespace": namespace or default}

    def _write(self, verb, subresource, obj, request, timeout):
        obj = parse_if_text(obj)
        name = method_name(verb, subresource)
        copy = self._client._method(self.service, name, timeout).request().object
        if isinstance(obj, Message):
            copy.CopyFrom(obj)
        else:
            manifest.parse(obj, copy)
        if self.namespaced and not copy.metadata.namespace:
            copy.metadata.namespace = self._client.namespace
        return self._write_message(verb, subresource, copy, obj, request, timeout)

    def _write_message(self, verb, subresource, message, source, request, timeout):
        """`source` is the object as the caller has passed it."""
        return self._call(verb, subresource, {**request, "object": message}, timeout)

    def _call(self, verb, subresource, request, timeout):
        method = f"{self.service}/{method_name(verb, subresource)}"
        return self._client.call(method, request, timeout=timeout)


def method_name(verb, subresource):
    return verb + subresource[:1].upper() + subresource[1:]


def _paths(fields):
    return [fields] if isinstance(fields, str) else list(fields)


def _selection(namespace, label_selector, field_selector, fields):
    return {
        "namespace": namespace,
        "label_selector": label_selector,
        "field_selector": field_selector,
        "fields": _paths(fields),
    }
