//! The `namespaces/finalize` subresource, which lets a terminating namespace go once it is empty.

use kontiki_base::Code;
use kontiki_registry::resource_type::Subresource;
use kontiki_registry::status::Status;
use kontiki_registry::write_preconditions::WriteVerb;
use kontiki_tree::Value;

use super::state::Subresources;
use crate::error::Result;
use crate::extensions::crd::resource_types::storage_type;
use crate::request::options::WriteOptions;
use crate::storage::Target;
use crate::storage::list::list_all_request;
use crate::verbs::update::Update;

/// Returns the update that copies `spec.finalizers` from `submitted`, with its resourceVersion and
/// UID as preconditions.
pub(crate) fn finalize_update<'a>(
    target: Target,
    subresource: &Subresource,
    submitted: Value,
) -> Update<'a> {
    let update_fn = move |live: Option<&Value>| {
        // `live` is always set: a patch of a missing object is rejected before this runs.
        let mut new = live.cloned().unwrap_or_default();
        for field in ["resourceVersion", "uid"] {
            if submitted["metadata"][field].is_string() {
                kontiki_registry::json::copy_at(&mut new, &submitted, &["metadata", field]);
            }
        }
        kontiki_registry::json::copy_at(&mut new, &submitted, &["spec", "finalizers"]);
        if kontiki_registry::json::list_at(&new, &["spec", "finalizers"]).is_empty() {
            kontiki_registry::json::remove_at(&mut new, &["spec", "finalizers"]);
        }
        Ok(new)
    };
    Update {
        target,
        subresource: Some(subresource.clone()),
        verb: WriteVerb::Patch,
        is_internal: false,
        update_fn: Box::new(update_fn),
    }
}

impl Subresources {
    /// Deletes what the namespace controller may have left in a terminating namespace, and fails while
    /// any of it remains: custom resources that were created after it listed them, and the objects
    /// of aggregated APIs.
    pub(crate) async fn delete_extension_objects_in_namespace(
        &self,
        namespace: &Target,
        options: &WriteOptions,
    ) -> Result<()> {
        let live = self.storage.read_fresh(namespace).await?.value;
        if !live.is_some_and(|v| v["metadata"]["deletionTimestamp"].is_string()) {
            return Ok(());
        }
        // List the CRDs instead of using the registry, because a server that has just started may
        // not serve them yet.
        let crd_type =
            self.storage
                .builtin_type("apiextensions.k8s.io", "v1", "customresourcedefinitions");
        for crd in self
            .verbs
            .list(&list_all_request(&crd_type, ""))
            .await?
            .items
        {
            let Some(resource_type) =
                storage_type(&crd.value()).filter(|resource_type| resource_type.namespaced)
            else {
                continue;
            };
            if !self
                .verbs
                .delete_all(&resource_type, &namespace.name, options)
                .await?
            {
                let message = format!(
                    "{} in namespace {:?} have not been deleted yet",
                    resource_type.group_resource(),
                    namespace.name
                );
                return Err(Status::new(Code::Conflict, message));
            }
        }
        let api_services = self
            .storage
            .builtin_type("apiregistration.k8s.io", "v1", "apiservices");
        let api_services = self
            .verbs
            .list(&list_all_request(&api_services, ""))
            .await?;
        let api_services = Vec::from_iter(api_services.items.iter().map(|object| object.value()));
        Box::pin(
            self.aggregator
                .empty_namespace(&api_services, &namespace.name),
        )
        .await
    }
}
