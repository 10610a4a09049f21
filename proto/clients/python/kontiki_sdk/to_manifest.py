"""Converts a typed message to Kubernetes JSON, which the writes of a transaction need."""

import base64
import json

from google.protobuf import json_format

from .manifest import UNIONS, is_built_in, is_inline_group


def dump(message) -> dict:
    """The inverse of `manifest.parse`, without `apiVersion` and `kind`."""
    fields = {}
    for field, value in message.ListFields():
        is_undeclared = field.name == "otherFields" and not field.containing_type.containing_type
        if is_undeclared or is_inline_group(field):
            fields.update(_dump_field(value, field))
        else:
            fields[field.json_name] = _dump_field(value, field)
    return fields


def restore(submitted, seen, stored):
    """Returns `submitted` with the parts that its author has not changed taken from `stored`.

    `seen` is `stored` after a round trip through its message, which loses nulls, empty lists, and
    fields that are newer than the message. A server does the same for a typed update.
    """
    if submitted == seen:
        return stored
    if all(isinstance(value, dict) for value in (submitted, seen, stored)):
        unseen = {key: value for key, value in stored.items() if key not in seen}
        common = submitted.keys() & seen.keys() & stored.keys()
        return unseen | submitted | {k: restore(submitted[k], seen[k], stored[k]) for k in common}
    if all(isinstance(value, list) for value in (submitted, seen, stored)) and seen != stored:
        return list(_restore_items(submitted, seen, stored))
    return submitted


def _restore_items(submitted, seen, stored):
    """Finds an unchanged item wherever it has moved, and a changed one by its position."""
    unused = dict(enumerate(seen))
    for index, item in enumerate(submitted):
        origin = next((origin for origin, other in unused.items() if other == item), None)
        if origin is not None:
            del unused[origin]
            yield stored[origin]
        elif len(submitted) == len(seen):
            yield restore(item, seen[index], stored[index])
        else:
            yield item


def _dump_field(value, field):
    if field.message_type and field.message_type.GetOptions().map_entry:
        inner = field.message_type.fields_by_name["value"]
        return {key: _dump_value(item, inner) for key, item in value.items()}
    if isinstance(field.default_value, list):
        return [_dump_value(item, field) for item in value]
    return _dump_value(value, field)


def _dump_value(value, field):
    descriptor = field.message_type
    if descriptor is None:
        return base64.b64encode(value).decode() if isinstance(value, bytes) else value
    if descriptor.file.package == "google.protobuf":
        return _dump_well_known(value, field)
    if is_built_in(descriptor) and descriptor.name in UNIONS:
        return _dump_union(value)
    return dump(value)


def _dump_well_known(value, field):
    match field.message_type.name:
        case "Timestamp" if not value.ByteSize():
            return None
        case "Timestamp":
            # A MicroTime needs exactly six digits, and a Time ignores them.
            return value.ToDatetime().isoformat(timespec="microseconds") + "Z"
        case "StringValue":
            # This is embedded JSON or a quantity.
            is_in_schema = field.containing_type.name == "JSONSchemaProps"
            is_json = is_in_schema or value.value.lstrip().startswith(("{", "["))
            return json.loads(value.value) if is_json else value.value or None
    return _with_integers(json_format.MessageToDict(value))


def _with_integers(value):
    """A `google.protobuf.Value` has only floats."""
    if isinstance(value, dict):
        return {key: _with_integers(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_integers(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _dump_union(message):
    fields = dump(message)
    if message.DESCRIPTOR.name == "IntOrString":
        return message.strVal if message.strVal or message.type else message.intVal
    if "schema" in fields:
        return fields["schema"]
    empty = False if message.DESCRIPTOR.name == "JSONSchemaPropsOrBool" else []
    return next(iter(fields.values()), empty)
