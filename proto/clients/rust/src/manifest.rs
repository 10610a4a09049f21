//! Reads the YAML or JSON text of manifests as kubectl does.

use serde_json::Value;

use crate::error::{Error, Result};

/// Returns the objects in YAML or JSON text. It skips empty documents, and replaces a `List` with
/// its items.
///
/// # Errors
/// Fails if the text is invalid, or has a document that is not an object.
pub fn parse_manifests(text: &str) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for mut document in parse_documents(text)? {
        let is_list = document["kind"] == "List";
        match document.get_mut("items") {
            Some(Value::Array(items)) if is_list => objects.append(items),
            _ => objects.push(document),
        }
    }
    if !objects.iter().all(Value::is_object) {
        return Err(Error::Json("invalid manifest: expected an object".into()));
    }
    Ok(objects)
}

/// Parses the text of one object or one patch.
pub(crate) fn parse_one(text: &str) -> Result<Value> {
    match <[Value; 1]>::try_from(parse_documents(text)?) {
        Ok([document]) => Ok(document),
        Err(documents) => Err(Error::Json(format!(
            "the manifest has {} documents, but a write takes one: use parse_manifests",
            documents.len()
        ))),
    }
}

fn parse_documents(text: &str) -> Result<Vec<Value>> {
    let text = text.trim_start_matches('\u{feff}');
    // Kubernetes reads YAML 1.1, in which 0400 is octal. A snippet could quote a Secret.
    let options = serde_saphyr::options! { legacy_octal_numbers: true, with_snippet: false };
    let mut documents = serde_json::Deserializer::from_str(text)
        .into_iter()
        .collect::<Result<Vec<Value>, _>>()
        .or_else(|_| {
            serde_saphyr::from_str_multiple_with_options::<Value, _>(text, options)
                .map_err(|error| Error::Json(format!("invalid manifest: {error}")))
        })?;
    documents.retain(|document| !document.is_null());
    Ok(documents)
}
