//! The audit context: annotations and results that authorization, admission and the front ends
//! record for the current request.
//!
//! The context is task-local, so it follows the request like its tracing span. Nothing is recorded
//! if auditing is off, or for the server's own writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_registry::status::Status;
use kontiki_tree::Value;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct AuditContext {
    /// What applies to all operations of the request.
    common: Findings,
    /// What applies to one write of a transaction, or one selection of a watch, by its index.
    operations: BTreeMap<usize, Findings>,
    current_operation: Option<usize>,
    pub(crate) failure: Option<Status>,
    /// The operation that `failure` is about, unless it is about the whole request.
    pub(crate) failed_operation: Option<usize>,
}

/// What the handling of an operation adds to its audit event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) created_name: Option<String>,
    pub(crate) is_authorized: bool,
}

impl AuditContext {
    pub(crate) fn findings_of(&self, operation: usize) -> Findings {
        let Some(mut own) = self.operations.get(&operation).cloned() else {
            return self.common.clone();
        };
        for (key, value) in self.common.annotations.clone() {
            own.annotations.entry(key).or_insert(value);
        }
        own
    }

    fn current(&mut self) -> &mut Findings {
        match self.current_operation {
            Some(index) => self.operations.entry(index).or_default(),
            None => &mut self.common,
        }
    }
}

tokio::task_local! {
    pub(crate) static AUDIT_CONTEXT: Option<Arc<Mutex<AuditContext>>>;
}

fn update_context(update: impl FnOnce(&mut AuditContext)) {
    if let Ok(Some(context)) = AUDIT_CONTEXT.try_with(Clone::clone) {
        update(&mut context.lock());
    }
}

/// Runs a step of one of the request's operations. What it records, and its error, appear only in
/// that operation's events: the policy may log the others in more detail.
pub(crate) async fn in_operation<T>(
    index: usize,
    step: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    update_context(|context| context.current_operation = Some(index));
    let result = step.await;
    update_context(|context| {
        context.failed_operation = context.current_operation.take().filter(|_| result.is_err());
    });
    result
}

/// Records that the caller may perform the operation. Only then is its object parsed for the log.
pub(crate) fn record_authorized() {
    update_context(|context| context.current().is_authorized = true);
}

/// Sets an annotation on the request's audit events.
pub(crate) fn annotate(key: &str, value: &str) {
    update_context(|context| {
        drop(
            context
                .current()
                .annotations
                .insert(key.into(), value.into()),
        )
    });
}

/// Appends to an annotation whose value is a JSON array. Skips duplicates, because a retried write
/// passes admission several times.
pub(crate) fn append_annotation(key: &str, element: Value) {
    update_context(|context| {
        let text = context.current().annotations.entry(key.into()).or_default();
        let mut elements: Vec<Value> = serde_json::from_str(text).unwrap_or_default();
        if !elements.contains(&element) {
            elements.push(element);
        }
        *text = Value::from(elements).to_string();
    });
}

/// Records the error with which the request is answered.
pub(crate) fn record_failure(status: &Status) {
    update_context(|context| context.failure = Some(status.clone()));
}

/// Records the name of the created object, which may come from `generateName`.
pub(crate) fn record_created_name(name: &str) {
    update_context(|context| context.current().created_name = Some(name.into()));
}

/// Like [`record_created_name`], for one operation of the request.
pub(crate) fn record_created_name_of(operation: usize, name: &str) {
    update_context(|context| {
        context
            .operations
            .entry(operation)
            .or_default()
            .created_name = Some(name.into());
    });
}
