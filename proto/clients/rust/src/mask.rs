//! Keeps a masked object from being written back by a type that drops its marker.
//!
//! A server refuses to store a masked object, which it recognizes by `metadata.selfLink`. For a type
//! without that field, only the client can know.

use std::any::type_name;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tonic::Code;

use crate::error::{Error, Result};
use crate::proto;

/// A resource's group and plural, and the name of a Rust type. A `TypeId` would need `'static`.
type MaskedType = (String, String, &'static str);

/// The types that have been read with a field mask, and whether each drops the marker.
#[derive(Clone, Default)]
pub(crate) struct MaskedTypes(Arc<Mutex<BTreeMap<MaskedType, bool>>>);

impl MaskedTypes {
    /// Records that a masked object is decoded as `T`.
    pub(crate) fn record<T: DeserializeOwned>(
        &self,
        resource: &proto::Resource,
        masked: &proto::Object,
    ) {
        let mut types = self.0.lock();
        if let Entry::Vacant(entry) = types.entry(masked_type::<T>(resource))
            && let Some(drops) = drops_marker::<T>(masked)
        {
            entry.insert(drops);
        }
    }

    pub(crate) fn check_is_complete<T>(
        &self,
        resource: &proto::Resource,
        _object: &T,
    ) -> Result<()> {
        let types = self.0.lock();
        if types.get(&masked_type::<T>(resource)) != Some(&true) {
            return Ok(());
        }
        let message = format!(
            "cannot update {} from a {}: that type has been read with a field mask and has no \
             metadata.selfLink, so the object may be incomplete; send a patch",
            resource.resource,
            type_name::<T>()
        );
        Err(Error::local(Code::InvalidArgument, message))
    }
}

/// References, and the `Arc` of an informer, serialize like the object itself.
pub(crate) fn plain_type_name<T>() -> &'static str {
    let name = type_name::<T>()
        .trim_start_matches('&')
        .trim_start_matches("mut ");
    let shared = name.strip_prefix(type_name::<Arc<()>>().trim_end_matches("()>"));
    shared
        .and_then(|inner| inner.strip_suffix('>'))
        .unwrap_or(name)
}

fn masked_type<T>(resource: &proto::Resource) -> MaskedType {
    let name = plain_type_name::<T>();
    (resource.group.clone(), resource.resource.clone(), name)
}

/// Returns `None` if the object does not match the type, which the read itself then reports.
fn drops_marker<T: DeserializeOwned>(masked: &proto::Object) -> Option<bool> {
    let mut drops = false;
    let mut json = serde_json::Deserializer::from_slice(&masked.raw);
    let decoded: Result<T, _> = serde_ignored::deserialize(&mut json, |path| {
        // A path has `?` for each `Option` and newtype.
        drops |= path.to_string().replace("?.", "") == "metadata.selfLink";
    });
    decoded.is_ok().then_some(drops)
}
