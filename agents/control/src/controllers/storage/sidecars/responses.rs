//! Turns the result of a CSI driver call into API writes and events.

use kontiki_base::env::WallMs;
use serde_json::{Value, json};

use super::call::{CsiOperation, DriverCall, DriverError, DriverResponse, FINALIZER};
use super::create;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
use crate::pv_helpers::{
    FILE_SYSTEM_RESIZE_PENDING, SELECTED_NODE, patch_if_unchanged, resize_finished_status,
};
use crate::{finalizers, meta, pv_helpers};

/// The maximum length that the API accepts for a VolumeAttachment's error message.
const MAX_ATTACH_ERROR_BYTES: usize = 1_024;
/// The gRPC code from which a node learns that it cannot attach more volumes.
const RESOURCE_EXHAUSTED: i32 = 8;

/// Returns the plan that records the outcome of a call.
pub fn plan_after_call(
    call: &DriverCall,
    outcome: &Result<DriverResponse, DriverError>,
    now: WallMs,
) -> Plan {
    let actions = match outcome {
        Ok(response) => on_success(call, response, now),
        Err(call_error) => on_failure(call, call_error, now),
    };
    Plan {
        actions,
        ..Plan::empty()
    }
}

fn patch_call_status(call: &DriverCall, status: Value) -> Action {
    pv_helpers::patch_status(call.kind, &call.object_meta, status, Vec::new())
}

fn on_success(call: &DriverCall, response: &DriverResponse, now: WallMs) -> Vec<Action> {
    let normal_event = |reason, message: &str| {
        Action::event(
            call.kind,
            &call.object_meta,
            EventType::Normal,
            reason,
            message,
        )
    };
    match call.operation {
        CsiOperation::Create { .. } => vec![
            Action::Create {
                kind: Kind::PersistentVolume,
                object: create::build_pv(&call.volume, response),
                preconditions: Vec::new(),
            },
            normal_event(
                "ProvisioningSucceeded",
                &format!(
                    "Successfully provisioned volume {}",
                    meta::name(&call.volume.metadata)
                ),
            ),
        ],
        CsiOperation::Delete | CsiOperation::Detach(_) => vec![finalizers::remove(
            call.kind,
            &call.object_meta,
            FINALIZER,
            Vec::new(),
        )],
        CsiOperation::Attach(_) => vec![patch_call_status(
            call,
            json!({
                "attached": true,
                "attachmentMetadata": response.context,
                "attachError": null,
            }),
        )],
        CsiOperation::Expand(requested_bytes) => {
            let capacity = create::capacity_json(response.capacity_bytes.max(requested_bytes));
            let (new_status, resize_event) = if response.node_expansion_required {
                let message = "The node finishes the resize while a pod uses the volume";
                let pending = json!({
                    "type": FILE_SYSTEM_RESIZE_PENDING,
                    "status": "True",
                    "message": message,
                    "lastTransitionTime": meta::rfc3339(now),
                });
                (
                    json!({ "conditions": [pending] }),
                    normal_event("FileSystemResizeRequired", message),
                )
            } else {
                (
                    resize_finished_status(&capacity),
                    normal_event("VolumeResizeSuccessful", "Resize volume succeeded"),
                )
            };
            // The PV is written last: until it records the new capacity, the driver call is
            // repeated.
            let pv_patch = patch_if_unchanged(
                Kind::PersistentVolume,
                &call.volume.metadata,
                json!({ "spec": { "capacity": capacity } }),
                Vec::new(),
            );
            vec![patch_call_status(call, new_status), pv_patch, resize_event]
        }
    }
}

fn on_failure(call: &DriverCall, call_error: &DriverError, now: WallMs) -> Vec<Action> {
    let object_meta = &call.object_meta;
    let message = call_error.to_string();
    let warning =
        |reason| Action::event(call.kind, object_meta, EventType::Warning, reason, &message);
    let is_exhausted = matches!(call_error, DriverError::ResourceExhausted(_));
    let volume_error = json!({
        "errorCode": is_exhausted.then_some(RESOURCE_EXHAUSTED),
        "message": message[..message.floor_char_boundary(MAX_ATTACH_ERROR_BYTES)],
        "time": meta::rfc3339(now),
    });
    match call.operation {
        CsiOperation::Create { .. } => {
            let mut actions = vec![warning("ProvisioningFailed")];
            let other_finalizers: Vec<&String> = object_meta
                .finalizers
                .iter()
                .flatten()
                .filter(|f| *f != FINALIZER)
                .collect();
            let mut patch = json!({ "metadata": { "finalizers": other_finalizers } });
            match call_error {
                DriverError::OutcomeUnknown(_) => return actions,
                DriverError::Rejected(_) => {}
                // Removing the annotation makes the scheduler select another node.
                DriverError::ResourceExhausted(_) => {
                    patch["metadata"]["annotations"] = json!({ SELECTED_NODE: null })
                }
            }
            actions.push(patch_if_unchanged(
                call.kind,
                object_meta,
                patch,
                Vec::new(),
            ));
            actions
        }
        CsiOperation::Delete => vec![warning("VolumeFailedDelete")],
        CsiOperation::Expand(_) => vec![warning("VolumeResizeFailed")],
        CsiOperation::Attach(_) => vec![patch_call_status(
            call,
            json!({ "attached": false, "attachError": volume_error }),
        )],
        CsiOperation::Detach(_) => vec![patch_call_status(
            call,
            json!({ "detachError": volume_error }),
        )],
    }
}
