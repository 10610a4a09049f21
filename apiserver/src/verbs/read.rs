//! The get and list verbs, and the reads that precede a write. They return objects in the version
//! that the request names.

use std::sync::Arc;

use kontiki_base::Revision;
use kontiki_base::kv::KeyValue;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::selector::FieldSelector;

use super::state::Verbs;
use crate::error::Result;
use crate::storage::Target;
use crate::storage::cache::change::CachedObject;
use crate::storage::get::LiveObject;
use crate::storage::list::{ListPage, ListRequest, Selection};
use crate::util::env::EnvExt as _;

impl Verbs {
    /// Gets an object. See `Storage::get` for the meaning of `revision`.
    pub(crate) async fn get(
        &self,
        target: &Target,
        revision: Option<Revision>,
    ) -> Result<Arc<CachedObject>> {
        let object = self.storage.get(target, revision).await?;
        self.converter
            .convert_object(&target.resource_type, object)
            .await
    }

    /// Gets an object as it was at `revision`.
    pub(crate) async fn get_at(
        &self,
        target: &Target,
        revision: Revision,
    ) -> Result<Arc<CachedObject>> {
        let object = self.storage.get_at(target, revision).await?;
        self.converter
            .convert_object(&target.resource_type, object)
            .await
    }

    /// Lists objects in the requested version.
    pub(crate) async fn list(&self, request: &ListRequest) -> Result<ListPage> {
        let selection = &request.selection;
        let mut page_result = if selection.resource_type.has_conversion_webhook
            && !selection.fields.uses_only_name_and_namespace()
        {
            // The selector's fields belong to the requested version, so filter after conversion. A
            // page can therefore be shorter than its limit.
            let without_fields = Selection {
                fields: FieldSelector::default(),
                ..selection.clone()
            };
            let mut page_result = self
                .storage
                .list_page(&ListRequest {
                    selection: without_fields,
                    ..request.clone()
                })
                .await?;
            page_result.items = self
                .converter
                .convert_objects(&selection.resource_type, page_result.items)
                .await?;
            selection.filter(&mut page_result.items).await?;
            ListPage {
                remaining: None,
                ..page_result
            }
        } else {
            let page_result = self.storage.list_page(request).await?;
            ListPage {
                items: self
                    .converter
                    .convert_objects(&selection.resource_type, page_result.items)
                    .await?,
                ..page_result
            }
        };
        if let Some(next) = &mut page_result.continue_token {
            // All pages show the first page's revision, so they inherit its timestamp.
            let first_listed_at = request
                .continue_token
                .as_ref()
                .filter(|page| page.revision.is_some())
                .and_then(|page| page.listed_at);
            next.listed_at = first_listed_at.or_else(|| Some(self.env.now_seconds()));
        }
        Ok(page_result)
    }

    /// Reads the latest state of an object from the store.
    pub(super) async fn read_fresh(&self, target: &Target) -> Result<LiveObject> {
        let live = self.storage.read_fresh(target).await?;
        self.converter
            .convert_live(&target.resource_type, live)
            .await
    }

    /// Reads an object for the first attempt of a write, from the watch cache if possible.
    pub(super) async fn read_for_write(&self, target: &Target) -> Result<LiveObject> {
        let live = self.storage.read_for_write(target).await?;
        self.converter
            .convert_live(&target.resource_type, live)
            .await
    }

    /// Like `read_for_write`, but reads from the store if webhooks or policies may apply. They are
    /// then not called with a stale object and again after the conflict.
    pub(crate) async fn read_for_admission(&self, target: &Target) -> Result<LiveObject> {
        if self.admission.dynamic.may_apply_to(&target.resource_type) {
            self.read_fresh(target).await
        } else {
            self.read_for_write(target).await
        }
    }

    /// Decodes a key-value pair from the store and converts it to the version of `resource_type`.
    pub(crate) async fn decode_live(
        &self,
        resource_type: &ResourceType,
        kv: Option<KeyValue>,
    ) -> Result<LiveObject> {
        self.converter
            .convert_live(resource_type, LiveObject::decode(kv).await?)
            .await
    }
}
