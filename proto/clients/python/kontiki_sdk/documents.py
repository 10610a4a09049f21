"""Reads the YAML or JSON text of manifests as kubectl does."""

import json

import yaml

TAG = "tag:yaml.org,2002:"


class _Loader(yaml.SafeLoader):
    """Unlike PyYAML, Kubernetes reads y and n as booleans, and a date, 12:30 and = as strings."""

    bool_values = yaml.SafeLoader.bool_values | {"y": True, "n": False}

    def resolve(self, kind, value, implicit):
        tag = super().resolve(kind, value, implicit)
        is_plain = kind is yaml.ScalarNode and implicit[0]
        if is_plain and value.lower() in ("y", "n"):
            return TAG + "bool"
        if is_plain and (":" in value or tag in (TAG + "timestamp", TAG + "value")):
            return TAG + "str"
        return tag


def parse_manifests(text: str | bytes) -> list[dict]:
    """Returns the objects in a text, without empty documents, and a List's items in its place."""
    objects: list[dict] = []
    for document in _parse(text):
        is_list = isinstance(document, dict) and document.get("kind") == "List"
        objects.extend(document.get("items") or () if is_list else [document])
    for obj in objects:
        if not isinstance(obj, dict):
            raise ValueError(f"invalid manifest: expected an object, found {type(obj).__name__}")
    return objects


def parse_if_text(value):
    """Returns the one document of a text. Any other value is returned unchanged."""
    if not isinstance(value, str | bytes):
        return value
    documents = _parse(value)
    if len(documents) != 1:
        raise ValueError(
            f"the manifest has {len(documents)} documents, but a write takes one: "
            "use parse_manifests"
        )
    if not isinstance(documents[0], dict | list):
        raise ValueError("invalid manifest: expected an object, found a single value")
    return documents[0]


def _parse(text):
    # Both parsers recognize a byte order mark and UTF-16 in bytes.
    encoded = text.encode() if isinstance(text, str) else text
    try:
        # PyYAML rejects JSON that is indented with tabs.
        documents = [json.loads(encoded)]
    except ValueError:
        documents = _parse_yaml(encoded)
    return [document for document in documents if document is not None]


def _parse_yaml(encoded):
    try:
        # The round trip turns keys such as port numbers into strings.
        return json.loads(json.dumps(list(yaml.load_all(encoded, _Loader))))
    except (yaml.YAMLError, TypeError) as error:
        raise ValueError(f"invalid manifest: {error}") from error
