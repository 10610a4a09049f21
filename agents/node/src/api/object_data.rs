//! Decodes the data of ConfigMaps and Secrets.

use std::collections::BTreeMap;

use kontiki_model::Kind;
use serde_json::Value;

/// Returns the decoded data of a ConfigMap or Secret.
pub fn decode_data(kind: Kind, object: &Value) -> BTreeMap<String, Vec<u8>> {
    use base64::Engine as _;
    let decode = |v: &Value| {
        base64::engine::general_purpose::STANDARD
            .decode(v.as_str()?)
            .ok()
    };
    let plain = |v: &Value| v.as_str().map(|s| s.as_bytes().to_vec());
    let entries_of = |field: &str| object[field].as_object().into_iter().flatten();
    let mut data: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    if kind == Kind::Secret {
        data.extend(entries_of("data").filter_map(|(k, v)| Some((k.clone(), decode(v)?))));
    } else {
        data.extend(entries_of("data").filter_map(|(k, v)| Some((k.clone(), plain(v)?))));
        data.extend(entries_of("binaryData").filter_map(|(k, v)| Some((k.clone(), decode(v)?))));
    }
    data
}
