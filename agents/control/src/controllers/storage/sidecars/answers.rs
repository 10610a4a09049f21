//! What follows from a driver's answer.

use kontiki_base::env::WallMs;
use serde_json::{Value, json};

use super::call::{Answer, Call, FINALIZER, Failure, Verb};
use super::create;
use crate::controllers::finalizers;
use crate::controllers::storage::expansion::{GROWS_ON_NODE, grown};
use crate::controllers::storage::words::{self, SELECTED_NODE, change, tell};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

/// The API takes 1,024 bytes as the error of an attachment.
const ERROR_BYTES: usize = 1_024;

/// What is to be written after a call.
pub fn after(call: &Call, outcome: &Result<Answer, Failure>, now: WallMs) -> Plan {
    let actions = match outcome {
        Ok(answer) => answered(call, answer, now),
        Err(failure) => failed(call, failure, now),
    };
    Plan { actions, ..Plan::nothing() }
}

fn status(call: &Call, status: Value) -> Action {
    words::status(call.kind, &call.about, status, Vec::new())
}

fn answered(call: &Call, answer: &Answer, now: WallMs) -> Vec<Action> {
    let say = |reason, message: &str| tell(call.kind, &call.about, EventType::Normal, reason, message);
    match call.verb {
        Verb::Create { .. } => vec![
            Action::Create { kind: Kind::PersistentVolume, object: create::object(&call.volume, answer), guards: Vec::new() },
            say("ProvisioningSucceeded", &format!("Successfully provisioned volume {}", meta::name(&call.volume.metadata))),
        ],
        Verb::Delete | Verb::Detach(_) => vec![finalizers::remove(call.kind, &call.about, FINALIZER, Vec::new())],
        Verb::Attach(_) => vec![status(call, json!({ "attached": true, "attachmentMetadata": answer.context, "attachError": null }))],
        Verb::Expand(asked) => {
            let capacity = create::capacity(answer.bytes.max(asked));
            let (new, event) = if answer.grows_on_node {
                let message = "The node finishes the resize while a pod uses the volume";
                let pending =
                    json!({ "type": GROWS_ON_NODE, "status": "True", "message": message, "lastTransitionTime": meta::rfc3339(now) });
                (json!({ "conditions": [pending] }), say("FileSystemResizeRequired", message))
            } else {
                (grown(&capacity), say("VolumeResizeSuccessful", "Resize volume succeeded"))
            };
            // The volume last: until it says its new size, the driver is asked again.
            let volume = change(Kind::PersistentVolume, &call.volume.metadata, json!({ "spec": { "capacity": capacity } }), Vec::new());
            vec![status(call, new), volume, event]
        }
    }
}

fn failed(call: &Call, failure: &Failure, now: WallMs) -> Vec<Action> {
    let (about, why) = (&call.about, failure.to_string());
    let warn = |reason| tell(call.kind, about, EventType::Warning, reason, &why);
    let error = json!({ "message": why[..why.floor_char_boundary(ERROR_BYTES)], "time": meta::rfc3339(now) });
    match call.verb {
        Verb::Create { .. } => {
            let mut actions = vec![warn("ProvisioningFailed")];
            let rest: Vec<&String> = about.finalizers.iter().flatten().filter(|f| *f != FINALIZER).collect();
            let mut patch = json!({ "metadata": { "finalizers": rest } });
            match failure {
                Failure::Unknown(_) => return actions,
                Failure::Refused(_) => {}
                // The scheduler looks for another node.
                Failure::NoRoom(_) => patch["metadata"]["annotations"] = json!({ SELECTED_NODE: null }),
            }
            actions.push(change(call.kind, about, patch, Vec::new()));
            actions
        }
        Verb::Delete => vec![warn("VolumeFailedDelete")],
        Verb::Expand(_) => vec![warn("VolumeResizeFailed")],
        Verb::Attach(_) => vec![status(call, json!({ "attached": false, "attachError": error }))],
        Verb::Detach(_) => vec![status(call, json!({ "detachError": error }))],
    }
}
