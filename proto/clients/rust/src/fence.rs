//! The condition that a Lease still records one leader's term.
//!
//! It is a dry run of a JSON patch that only tests fields. A check of the Lease's revision would
//! fail after each renewal, and change the request between the retries of one idempotency key.

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::object;
use crate::proto::{self, write::Write};

const DEPOSED: &str = "it has been taken over or deleted";

/// client-go's record of an election. Its times are never compared with a clock.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LeaseSpec {
    pub(crate) holder_identity: String,
    pub(crate) lease_duration_seconds: u64,
    pub(crate) acquire_time: Option<String>,
    pub(crate) renew_time: Option<String>,
    pub(crate) lease_transitions: i64,
}

pub(crate) struct Fence {
    pub(crate) lease: proto::ObjectRef,
    pub(crate) term: LeaseSpec,
}

impl Fence {
    pub(crate) const MAX_WRITES: usize = 499;

    /// Returns a JSON patch that sets fields of the Lease's spec, and fails if the term has ended.
    pub(crate) fn patch(&self, fields: &[(&str, Value)]) -> Value {
        let term = [
            ("holderIdentity", json!(self.term.holder_identity)),
            ("acquireTime", json!(self.term.acquire_time)),
            ("leaseTransitions", json!(self.term.lease_transitions)),
        ];
        let tests = term.iter().map(|field| operation("test", field));
        tests
            .chain(fields.iter().map(|field| operation("add", field)))
            .collect()
    }

    /// Returns the last write of a fenced transaction. In that position, the server reads the Lease
    /// after any slow admission webhook.
    pub(crate) fn condition(&self) -> proto::Write {
        let patch = proto::PatchRequest {
            r#ref: Some(self.lease.clone()),
            r#type: proto::PatchType::JsonPatch.into(),
            patch: self.patch(&[]).to_string().into(),
            options: Some(proto::WriteOptions {
                dry_run: true,
                ..Default::default()
            }),
        };
        proto::Write {
            write: Some(Write::Patch(patch)),
        }
    }

    /// Converts the error of a [`Self::patch`] whose test has failed.
    pub(crate) fn explain_patch(&self, error: Error) -> Error {
        match error.status().map(|status| status.reason.as_str()) {
            Some("Invalid" | "NotFound") => self.lost(DEPOSED),
            _ => error,
        }
    }

    /// The error of a transaction starts with the object that has caused it, but not its namespace.
    pub(crate) fn may_have_caused(&self, error: &Error) -> bool {
        let lease = format!("leases.coordination.k8s.io {:?}", self.lease.name);
        error
            .status()
            .is_some_and(|status| status.message.starts_with(&lease))
    }

    pub(crate) fn lost(&self, cause: impl Display) -> Error {
        let proto::ObjectRef {
            namespace, name, ..
        } = &self.lease;
        Error::LeaseLost(format!("lost the lease {namespace}/{name}: {cause}"))
    }
}

fn operation(op: &str, (field, value): &(&str, Value)) -> Value {
    json!({"op": op, "path": format!("/spec/{field}"), "value": value})
}

/// Derives from a deleted object what a `DeleteResponse` says, and a transaction does not.
pub(crate) fn is_gone(deleted: &proto::Object) -> Result<bool> {
    let metadata = &object::decode::<Value>(deleted)?["metadata"];
    // A Namespace has further finalizers in its spec.
    let waits = metadata["finalizers"].get(0).is_some()
        || metadata["deletionGracePeriodSeconds"].as_i64() > Some(0)
        || deleted.kind == "Namespace";
    Ok(metadata["deletionTimestamp"].is_null() || !waits)
}
