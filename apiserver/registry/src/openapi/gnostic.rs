//! Encodes the OpenAPI v2 document as protobuf, in the layout of gnostic's `openapi.v2.Document`.
//! kubectl reads v2 only in this encoding.
//!
//! In that layout a map is a list of named values, and an untyped value is YAML text. This encoder
//! writes JSON there, which is a subset of YAML.

use kontiki_tree::{Map, Value};

use crate::protobuf::{put_bytes, put_int};

/// A builder for a protobuf message. Absent and zero values are omitted.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn string(mut self, number: u32, value: &Value) -> Self {
        if let Some(text) = value.as_str().filter(|text| !text.is_empty()) {
            put_bytes(&mut self.0, number, text.as_bytes());
        }
        self
    }

    fn strings(self, number: u32, value: &Value) -> Self {
        value
            .as_array()
            .into_iter()
            .flatten()
            .fold(self, |message, text| message.string(number, text))
    }

    fn boolean(mut self, number: u32, value: &Value) -> Self {
        if *value == true {
            put_int(&mut self.0, number, 1);
        }
        self
    }

    fn int64(mut self, number: u32, value: &Value) -> Self {
        if let Some(count) = value.as_i64().filter(|count| *count != 0) {
            put_int(&mut self.0, number, count);
        }
        self
    }

    fn double(mut self, field: u32, value: &Value) -> Self {
        if let Some(number) = value.as_f64().filter(|number| *number != 0.0) {
            // Write the tag with wire type 1 (64-bit): encode a varint field, drop its value, and
            // change the wire type.
            put_int(&mut self.0, field, 0);
            self.0.pop();
            if let Some(key) = self.0.last_mut() {
                *key |= 1;
            }
            self.0.extend_from_slice(&number.to_le_bytes());
        }
        self
    }

    fn message(mut self, number: u32, message: Self) -> Self {
        put_bytes(&mut self.0, number, &message.0);
        self
    }

    /// Writes a nested message unless the value is null.
    fn optional_message(
        self,
        number: u32,
        value: &Value,
        encode_value: fn(&Value) -> Self,
    ) -> Self {
        if value.is_null() {
            self
        } else {
            self.message(number, encode_value(value))
        }
    }

    fn repeated_message(
        self,
        number: u32,
        value: &Value,
        encode_value: fn(&Value) -> Self,
    ) -> Self {
        value
            .as_array()
            .into_iter()
            .flatten()
            .fold(self, |message, value| {
                message.message(number, encode_value(value))
            })
    }

    /// Writes a map as a repeated message of name and value.
    fn named_map(self, number: u32, value: &Value, encode_value: fn(&Value) -> Self) -> Self {
        let entry = |name: &str, value: &Value| {
            Self::default()
                .string(1, &name.into())
                .message(2, encode_value(value))
        };
        value
            .as_object()
            .into_iter()
            .flatten()
            .fold(self, |message, (name, value)| {
                message.message(number, entry(name, value))
            })
    }

    /// Writes the vendor extensions: the keys that start with `x-`.
    fn extensions(self, number: u32, value: &Value) -> Self {
        let vendor_keys: Map = value
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(name, _)| name.starts_with("x-"))
            .map(|(k, v)| (k.clone(), v.clone()))
            .collect();
        self.named_map(number, &Value::Object(vendor_keys), encode_any)
    }
}

fn encode_any(value: &Value) -> Message {
    Message::default().string(2, &value.to_string().into())
}

/// Encodes an OpenAPI v2 document.
pub fn encode(document: &Value) -> Vec<u8> {
    let info = |v: &Value| {
        Message::default()
            .string(1, &v["title"])
            .string(2, &v["version"])
    };
    let schemes =
        |v: &Value| Message::default().named_map(1, v, |v| Message::default().strings(1, v));
    let api_key = |v: &Value| {
        let api_key = Message::default()
            .string(1, &v["type"])
            .string(2, &v["name"])
            .string(3, &v["in"])
            .string(4, &v["description"]);
        Message::default().message(2, api_key)
    };
    let message = Message::default()
        .string(1, &document["swagger"])
        .optional_message(2, &document["info"], info)
        .optional_message(8, &document["paths"], |v| {
            Message::default().named_map(2, v, encode_path_item)
        })
        .optional_message(9, &document["definitions"], |v| {
            Message::default().named_map(1, v, encode_schema)
        })
        .repeated_message(12, &document["security"], schemes)
        .message(
            13,
            Message::default().named_map(1, &document["securityDefinitions"], api_key),
        );
    message.0
}

fn encode_path_item(item: &Value) -> Message {
    let methods = [
        (2, "get"),
        (3, "put"),
        (4, "post"),
        (5, "delete"),
        (8, "patch"),
    ];
    let message = methods
        .iter()
        .fold(Message::default(), |message, (number, method)| {
            message.optional_message(*number, &item[*method], encode_operation)
        });
    message.repeated_message(9, &item["parameters"], encode_parameter)
}

fn encode_operation(op: &Value) -> Message {
    let response = |v: &Value| {
        let schema = |v: &Value| Message::default().message(1, encode_schema(v));
        Message::default().message(
            1,
            Message::default()
                .string(1, &v["description"])
                .optional_message(2, &v["schema"], schema),
        )
    };
    Message::default()
        .strings(1, &op["tags"])
        .string(3, &op["description"])
        .string(5, &op["operationId"])
        .strings(6, &op["produces"])
        .strings(7, &op["consumes"])
        .repeated_message(8, &op["parameters"], encode_parameter)
        .message(
            9,
            Message::default().named_map(1, &op["responses"], response),
        )
        .strings(10, &op["schemes"])
        .extensions(13, op)
}

/// Encodes a parameter. Its location (body, path or query) selects the field of the `oneof`.
fn encode_parameter(param: &Value) -> Message {
    let parameter_kind = if param["in"] == "body" {
        let body = Message::default()
            .string(2, &param["name"])
            .string(3, &param["in"])
            .boolean(4, &param["required"])
            .optional_message(5, &param["schema"], encode_schema);
        Message::default().message(1, body)
    } else {
        let common = Message::default()
            .boolean(1, &param["required"])
            .string(2, &param["in"])
            .string(4, &param["name"]);
        let non_body = if param["in"] == "path" {
            Message::default().message(
                4,
                common
                    .string(5, &param["type"])
                    .boolean(19, &param["uniqueItems"]),
            )
        } else {
            Message::default().message(
                3,
                common
                    .string(6, &param["type"])
                    .boolean(20, &param["uniqueItems"]),
            )
        };
        Message::default().message(2, non_body)
    };
    Message::default().message(1, parameter_kind)
}

fn encode_schema(node: &Value) -> Message {
    let additional_properties = |v: &Value| {
        if v.is_object() {
            Message::default().message(1, encode_schema(v))
        } else {
            Message::default().boolean(2, v)
        }
    };
    Message::default()
        .string(1, &node["$ref"])
        .string(2, &node["format"])
        .string(3, &node["title"])
        .string(4, &node["description"])
        .double(6, &node["multipleOf"])
        .double(7, &node["maximum"])
        .boolean(8, &node["exclusiveMaximum"])
        .double(9, &node["minimum"])
        .boolean(10, &node["exclusiveMinimum"])
        .int64(11, &node["maxLength"])
        .int64(12, &node["minLength"])
        .string(13, &node["pattern"])
        .int64(14, &node["maxItems"])
        .int64(15, &node["minItems"])
        .boolean(16, &node["uniqueItems"])
        .int64(17, &node["maxProperties"])
        .int64(18, &node["minProperties"])
        .strings(19, &node["required"])
        .repeated_message(20, &node["enum"], encode_any)
        .optional_message(21, &node["additionalProperties"], additional_properties)
        .optional_message(22, &node["type"], |v| Message::default().string(1, v))
        .optional_message(23, &node["items"], |v| {
            Message::default().message(1, encode_schema(v))
        })
        .optional_message(25, &node["properties"], |v| {
            Message::default().named_map(1, v, encode_schema)
        })
        .extensions(31, node)
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    /// Splits a message into field numbers and payloads. The payload of a varint field is empty.
    fn fields(mut bytes: &[u8]) -> Vec<(u64, &[u8])> {
        fn varint(bytes: &mut &[u8]) -> u64 {
            let mut value = 0;
            for shift in (0..).step_by(7) {
                let byte = bytes[0];
                *bytes = &bytes[1..];
                value |= u64::from(byte & 0x7f) << shift;
                if byte < 0x80 {
                    break;
                }
            }
            value
        }
        let mut out = Vec::new();
        while !bytes.is_empty() {
            let key = varint(&mut bytes);
            let len = match key & 7 {
                0 => {
                    varint(&mut bytes);
                    0
                }
                1 => 8,
                _ => usize::try_from(varint(&mut bytes)).unwrap(),
            };
            let (value, rest) = bytes.split_at(len);
            out.push((key >> 3, value));
            bytes = rest;
        }
        out
    }

    fn find<'b>(bytes: &'b [u8], path: &[u64]) -> &'b [u8] {
        path.iter().fold(bytes, |bytes, number| {
            fields(bytes)
                .into_iter()
                .find(|(n, _)| n == number)
                .unwrap()
                .1
        })
    }

    #[test]
    fn schemas_and_parameters_use_gnostic_field_numbers() {
        let gvk = json!([{"group": "", "version": "v1", "kind": "K"}]);
        let s = json!({
            "type": "object",
            "maximum": 2.5,
            "properties": { "a": { "$ref": "#/definitions/b" } },
            "x-kubernetes-group-version-kind": gvk,
        });
        let patch = json!({
            "parameters": [{ "in": "query", "name": "fieldValidation", "type": "string" }],
            "x-kubernetes-group-version-kind": gvk[0],
        });
        let doc = encode(
            &json!({"swagger": "2.0", "definitions": {"k": s}, "paths": {"/k": {"patch": patch}}}),
        );
        assert_eq!(find(&doc, &[1]), b"2.0");
        assert_eq!(find(&doc, &[9, 1, 1]), b"k");
        assert_eq!(find(&doc, &[9, 1, 2, 22, 1]), b"object");
        assert_eq!(find(&doc, &[9, 1, 2, 7]), 2.5f64.to_le_bytes());
        assert_eq!(find(&doc, &[9, 1, 2, 25, 1, 2, 1]), b"#/definitions/b");
        assert_eq!(
            find(&doc, &[9, 1, 2, 31, 1]),
            b"x-kubernetes-group-version-kind"
        );
        assert_eq!(find(&doc, &[9, 1, 2, 31, 2, 2]), gvk.to_string().as_bytes());
        assert_eq!(find(&doc, &[8, 2, 2, 8, 8, 1, 2, 3, 4]), b"fieldValidation");
        assert_eq!(
            find(&doc, &[8, 2, 2, 8, 13, 2, 2]),
            gvk[0].to_string().as_bytes()
        );
    }
}
