//! The options of a write and of a watch, in the same form for REST and gRPC.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::{Revision, Term, limits};
use kontiki_registry::decode::FieldValidation;
use parking_lot::Mutex;

use super::idempotency::IdempotencyKey;
use super::pending::PendingObjects;
use crate::storage::list::Selection;

/// Collects the warnings of a write in three groups: from decoding, from built-in admission, and
/// from other sources such as webhooks.
///
/// A write can be prepared several times. For the first two groups, the last attempt replaces the
/// earlier ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct WarningRecorder(Arc<Mutex<[Vec<String>; 3]>>);

impl WarningRecorder {
    fn lock(&self) -> parking_lot::MutexGuard<'_, [Vec<String>; 3]> {
        self.0.lock()
    }

    /// Replaces the warnings from decoding a patch.
    pub(crate) fn set_decode_warnings(&self, warnings: Vec<String>) {
        self.lock()[0] = warnings;
    }

    /// Replaces the warnings from built-in admission.
    pub(crate) fn set_admission_warnings(&self, warnings: Vec<String>) {
        self.lock()[1] = warnings;
    }

    /// Adds warnings, such as those of webhooks and policies. Skips duplicates and warnings that
    /// exceed the size limit for response headers.
    pub(crate) fn add(&self, warnings: &[String]) {
        let mut groups = self.lock();
        let added = &mut groups[2];
        let mut budget =
            limits::MAX_WARNING_BYTES.saturating_sub(added.iter().map(String::len).sum());
        for warning in warnings {
            if warning.len() > budget || added.contains(warning) {
                continue;
            }
            budget -= warning.len();
            added.push(warning.clone());
        }
    }

    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.lock())
            .into_iter()
            .flatten()
            .collect()
    }
}

/// Options that apply to every write.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteOptions {
    /// Run all checks but store nothing.
    pub(crate) dry_run: bool,
    /// The field manager for `managedFields`.
    pub(crate) manager: String,
    /// An apply also takes over the fields of kubectl's client-side apply.
    pub(crate) takes_over: bool,
    /// How unknown and duplicate fields are handled.
    pub(crate) validation: FieldValidation,
    /// The fencing term: the write is committed only in this term.
    pub(crate) fence: Option<Term>,
    /// Collects warnings during the write.
    pub(crate) warnings: WarningRecorder,
    /// The server itself makes the write, so webhooks and admission policies are skipped.
    pub(crate) is_internal: bool,
    /// The commit records this key, and fails if it is already recorded.
    pub(crate) idempotency: Option<IdempotencyKey>,
    /// The earlier writes of the same transaction.
    pub(crate) pending: PendingObjects,
    /// The write's index in its `Transact` request.
    pub(crate) operation: usize,
}

impl WriteOptions {
    /// Returns whether a write that changes nothing can skip the commit. With an idempotency key it
    /// cannot: a delayed duplicate of the request could change something later.
    pub(crate) fn can_skip_noop(&self) -> bool {
        self.idempotency.is_none()
    }

    /// Returns the options for the further commits of a request that makes several.
    pub(crate) fn without_idempotency(&self) -> Self {
        Self {
            idempotency: None,
            ..self.clone()
        }
    }
}

/// Returns the options for the API server's own writes.
pub(crate) fn server_write_options() -> WriteOptions {
    WriteOptions {
        manager: "kube-apiserver".into(),
        is_internal: true,
        ..WriteOptions::default()
    }
}

/// Returns the options for the server's writes that kube-controller-manager makes in Kubernetes.
/// Admission webhooks and policies can refuse them.
pub(crate) fn controller_write_options() -> WriteOptions {
    WriteOptions {
        is_internal: false,
        ..server_write_options()
    }
}

/// Where a watch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchStart {
    /// With the existing objects, at a state not older than this revision. `None` requires the
    /// latest state, confirmed by a quorum.
    InitialEvents(Option<Revision>),
    /// With the changes after this revision.
    After(Revision),
    /// With the changes that a client may have missed if the last event it received had this
    /// resourceVersion (see `verbs::resume`).
    Resume(Revision),
    /// With the next change.
    Now,
}

#[derive(Clone, Debug)]
pub(crate) struct WatchRequest {
    pub(crate) selection: Selection,
    pub(crate) start: WatchStart,
    pub(crate) allow_bookmarks: bool,
    /// Send a bookmark after the initial events.
    pub(crate) send_initial_events_end: bool,
    /// `None` selects a random default timeout.
    pub(crate) timeout: Option<Duration>,
}
