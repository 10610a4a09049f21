//! The options of a gRPC call, as the query of the equivalent REST request. The audit log shows
//! them in that form.

use std::collections::BTreeMap;
use std::fmt;

use kontiki_proto::api;

use super::grpc_call::Call;

/// The query parameters that are set.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallOptions(BTreeMap<&'static str, String>);

impl CallOptions {
    pub(super) fn of(call: &Call) -> Self {
        let none = Self::default();
        match call {
            Call::Get(get) => none.with_number("resourceVersion", get.revision),
            Call::List(list) => none.with_list(list),
            Call::Watch(watch) => none
                .with("labelSelector", &watch.label_selector)
                .with("fieldSelector", &watch.field_selector)
                .with_number("resourceVersion", watch.after_revision),
            Call::Create(api::CreateRequest { options, .. })
            | Call::Update(api::UpdateRequest { options, .. })
            | Call::Patch(api::PatchRequest { options, .. }) => none.with_write(options.as_ref()),
            Call::Apply(apply) => none
                .with("fieldManager", &apply.field_manager)
                .with("force", if apply.force { "true" } else { "" })
                .with_write(apply.options.as_ref()),
            Call::Delete(delete) => none
                .with_deletion(delete.grace_period_seconds, &delete.propagation_policy)
                .with_write(delete.options.as_ref()),
            Call::DeleteCollection(delete) => delete
                .list
                .iter()
                .fold(none, Self::with_list)
                .with_deletion(delete.grace_period_seconds, &delete.propagation_policy)
                .with_write(delete.options.as_ref()),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.0.contains_key("dryRun")
    }

    /// Adds those write options that are not set yet.
    pub(super) fn with_write(self, options: Option<&api::WriteOptions>) -> Self {
        /// No valid value is longer. A transaction's options are copied for each of its writes.
        const MAX_BYTES: usize = 128;
        let Some(options) = options else { return self };
        let [manager, validation] = [&options.field_manager, &options.field_validation]
            .map(|text| &text[..text.floor_char_boundary(MAX_BYTES)]);
        self.with("dryRun", if options.dry_run { "All" } else { "" })
            .with("fieldManager", manager)
            .with("fieldValidation", validation)
    }

    fn with_list(self, list: &api::ListRequest) -> Self {
        self.with("labelSelector", &list.label_selector)
            .with("fieldSelector", &list.field_selector)
            .with("continue", &list.continue_token)
            .with_number("resourceVersion", list.revision)
            .with_number("limit", list.limit)
    }

    fn with_deletion(self, grace_period_seconds: Option<i64>, propagation_policy: &str) -> Self {
        let seconds = grace_period_seconds.map(|seconds| seconds.to_string());
        self.with("gracePeriodSeconds", &seconds.unwrap_or_default())
            .with("propagationPolicy", propagation_policy)
    }

    fn with_number(self, name: &'static str, number: impl Into<i64>) -> Self {
        match number.into() {
            0 => self,
            number => self.with(name, &number.to_string()),
        }
    }

    fn with(mut self, name: &'static str, value: &str) -> Self {
        if !value.is_empty() {
            let value =
                &value[..value.floor_char_boundary(kontiki_base::limits::MAX_SELECTOR_BYTES)];
            self.0.entry(name).or_insert_with(|| value.to_owned());
        }
        self
    }
}

impl fmt::Display for CallOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut query = form_urlencoded::Serializer::new(String::new());
        f.write_str(&query.extend_pairs(&self.0).finish())
    }
}
