//! Identifies and selects objects, and converts them to and from their JSON.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::{manifest, proto};

/// Identifies an object within its type. It can also be the `metadata` of your own structs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Key {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
}

impl Key {
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    pub(crate) fn of(object: &proto::Object) -> Result<Self> {
        #[derive(Deserialize)]
        struct Named {
            #[serde(default)]
            metadata: Key,
        }
        match serde_json::from_slice::<Named>(&object.raw) {
            Ok(named) => Ok(named.metadata),
            Err(error) => Err(Error::Json(format!("invalid object metadata: {error}"))),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

/// What a list or a watch returns. The default is all fields of all objects in all namespaces.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub namespace: String,
    pub label_selector: String,
    pub field_selector: String,
    /// A field mask, such as `status.phase`.
    pub fields: Vec<String>,
}

impl Selection {
    /// Selects all objects of one namespace.
    pub fn namespace(namespace: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            ..Self::default()
        }
    }
}

/// Encodes an object or a patch. A string is its YAML or JSON text.
pub(crate) fn to_json(value: &impl Serialize) -> Result<Vec<u8>> {
    let invalid = |error| Error::Json(format!("cannot encode JSON: {error}"));
    let json = serde_json::to_vec(value).map_err(invalid)?;
    if !json.starts_with(b"\"") {
        return Ok(json);
    }
    let text: String = serde_json::from_slice(&json).map_err(invalid)?;
    serde_json::to_vec(&manifest::parse_one(&text)?).map_err(invalid)
}

pub(crate) fn decode<T: DeserializeOwned>(object: &proto::Object) -> Result<T> {
    serde_json::from_slice(&object.raw).or_else(|error| {
        Err(Error::Json(format!(
            "cannot decode {} {} as {}: {error}",
            object.kind,
            Key::of(object)?,
            std::any::type_name::<T>()
        )))
    })
}
