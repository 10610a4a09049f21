"""Fills a typed message from a dict: a Kubernetes manifest, or protobuf's JSON mapping."""

import datetime
import json

from google.protobuf import json_format

# In a manifest, the fields of these groups stand directly in their parent. A test compares them with
# the server's schema.txt.
INLINE_GROUPS = {
    "deviceConfiguration",
    "ephemeralContainerCommon",
    "handler",
    "ingressRuleValue",
    "localObjectReference",
    "persistentVolumeSource",
    "rule",
    "ruleWithOperations",
    "volumeSource",
}

# In a manifest, these messages are one value, whose type selects the field.
UNIONS = {
    "IntOrString": {int: "intVal", str: "strVal"},
    "ExtraValue": {list: "items"},
    "JSONSchemaPropsOrArray": {dict: "schema", list: "jSONSchemas"},
    "JSONSchemaPropsOrBool": {bool: "allows", dict: "schema"},
    "JSONSchemaPropsOrStringArray": {dict: "schema", list: "property"},
}
# The fields that a server sets together with a member of a union.
UNION_TAGS = {
    ("IntOrString", "strVal"): {"type": 1},
    ("JSONSchemaPropsOrBool", "schema"): {"allows": True},
}


def parse(obj, message, ignore_unknown_fields=False):
    """Merges `obj` into `message`. It counts as a manifest if it has a `kind`."""
    descriptor = message.DESCRIPTOR
    fields = dict(obj)
    kind = fields.pop("kind", None)
    _check_type(fields.pop("apiVersion", None), kind, descriptor)
    if kind and "otherFields" in descriptor.fields_by_name:
        undeclared = [key for key in fields if not _find_field(descriptor, key)]
        fields.setdefault("otherFields", {key: fields.pop(key) for key in undeclared})
    converted = _convert_fields(fields, descriptor, bool(kind))
    json_format.ParseDict(converted, message, ignore_unknown_fields)


def _check_type(api_version, kind, descriptor):
    version = descriptor.file.package.rpartition(".")[2]
    has_kind = not kind or kind.replace("-", "").lower() == descriptor.name.lower()
    has_version = not api_version or api_version.rpartition("/")[2].replace("-", "_") == version
    if not (has_kind and has_version):
        raise ValueError(f"the object is a {kind} of {api_version}, not a {descriptor.full_name}")


def is_built_in(descriptor):
    """The messages within a custom resource are nested types."""
    return descriptor.containing_type is None


def is_inline_group(field):
    inner = field.message_type
    is_candidate = field.name in INLINE_GROUPS and inner and is_built_in(inner)
    # A custom resource can have an untyped field with such a name.
    return is_candidate and inner.file.package != "google.protobuf"


def _find_field(descriptor, key):
    return next((field for field in descriptor.fields if field.json_name == key), None)


def _find_group(descriptor, key):
    """Returns the inline group that has the field `key`, directly or in a group of its own."""
    for field in descriptor.fields:
        inner = field.message_type
        if is_inline_group(field) and (_find_field(inner, key) or _find_group(inner, key)):
            return field
    return None


def _convert_fields(fields, descriptor, is_manifest):
    grouped = {}
    for key, value in fields.items():
        if not _find_field(descriptor, key) and (group := _find_group(descriptor, key)):
            grouped[group.name] = grouped.get(group.name, {}) | {key: value}
        else:
            grouped[key] = value
    return {
        key: _convert_field(value, _find_field(descriptor, key), is_manifest)
        for key, value in grouped.items()
    }


def _convert_field(value, field, is_manifest):
    """What does not match the field is returned unchanged, and ParseDict reports it."""
    if value is None or field is None or field.message_type is None:
        return value
    if field.message_type.GetOptions().map_entry and isinstance(value, dict):
        inner = field.message_type.fields_by_name["value"]
        return {key: _convert_field(item, inner, is_manifest) for key, item in value.items()}
    is_repeated = isinstance(field.default_value, list)
    if is_repeated and isinstance(value, list):
        return [_convert_message(item, field, is_manifest) for item in value]
    return _convert_message(value, field, is_manifest)


def _convert_message(value, field, is_manifest):
    descriptor = field.message_type
    if descriptor.full_name == "google.protobuf.StringValue":
        # This is a quantity or embedded JSON. Only in a schema can the latter be a string.
        is_json = is_manifest and field.containing_type.name == "JSONSchemaProps"
        return json.dumps(value) if is_json or not isinstance(value, str) else value
    if isinstance(value, datetime.datetime):
        return value.isoformat()
    if descriptor.file.package == "google.protobuf":
        return value
    union = UNIONS.get(descriptor.name, {}) if is_built_in(descriptor) else {}
    if (member := union.get(type(value))) and (is_manifest or not isinstance(value, dict)):
        value = {member: value, **UNION_TAGS.get((descriptor.name, member), {})}
    return _convert_fields(value, descriptor, is_manifest) if isinstance(value, dict) else value
