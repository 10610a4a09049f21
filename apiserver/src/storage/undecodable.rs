//! The error for a list whose range contains a stored value that is not a valid object. Such a list
//! fails, because a client that missed the object would take it for deleted.

use bytes::Bytes;
use kontiki_base::Code;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::{Cause, Details, Status};

/// Maximum number of keys that one error names.
pub(super) const MAX_REPORTED_KEYS: usize = 100;

/// Returns kube-apiserver's `StorageReadError`, with one cause for each key.
pub(super) fn list_error(resource_type: &ResourceType, keys: &[Bytes]) -> Status {
    let causes: Vec<Cause> = keys
        .iter()
        .map(|key| Cause {
            reason: "UnexpectedServerResponse".into(),
            message: "object not decodable".into(),
            field: String::from_utf8_lossy(key).into_owned(),
        })
        .collect();
    let message = format!(
        "failed to read one or more {} from the storage: cannot decode {}; see `kontiki status`",
        resource_type.group_resource(),
        causes.first().map_or("", |cause| &cause.field)
    );
    Status {
        reason: "StorageReadError".into(),
        ..Status::new(Code::Internal, message)
    }
    .with_details(Details {
        name: resource_type.key_prefix.clone(),
        group: resource_type.group.clone(),
        kind: resource_type.plural.clone(),
        causes,
        ..Details::default()
    })
}
