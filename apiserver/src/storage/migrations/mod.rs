//! [`MIGRATIONS`]: the forms that earlier releases stored, and how each becomes today's.
//!
//! An object is converted as it leaves the store or the history, so the caches, the verbs and all
//! clients see one form. The store gets that form with the object's next write. One pass over the
//! store could not do this: a server of the previous release writes its forms until it is upgraded
//! and again after a rollback, and the history keeps them. A conversion writes nothing, so it
//! changes no resourceVersion or generation and cannot be interrupted.
//!
//! What is not part of an object's value is repaired in the background, after each start of a server.
//! The last server of an upgrade starts when no earlier release runs any more.
//!
//! The previous release must understand every result. A form whose conversion would replace pods,
//! or needs more than the object, is not listed here: its reader handles it, and says why.

mod objects;
mod repairs;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::kv::KvError;
use kontiki_tree::ToValue as _;
use memchr::memmem;

use super::codec;
use super::store::Storage;

struct Migration {
    /// What was stored, and by which releases.
    old_form: &'static str,
    step: Step,
}

enum Step {
    Convert {
        /// The key prefixes of the resources, each with its final slash.
        prefixes: &'static [&'static str],
        /// Rules out most objects without parsing them.
        may_apply: fn(&[u8]) -> bool,
        /// Returns whether it has changed the object. It must leave today's form unchanged.
        convert: fn(&mut serde_json::Value) -> bool,
    },
    /// Must be safe to interrupt, to repeat, and to run on several servers at once. With nothing
    /// to do, its cost must not grow with the cluster.
    Repair(fn(&Storage) -> BoxFuture<'_, Result<(), KvError>>),
}

/// Every release's data must open, so no entry is ever removed.
const MIGRATIONS: &[Migration] = &[
    Migration {
        old_form: "0.1.0: Events without a lease, which never expire",
        step: Step::Repair(|storage| Box::pin(repairs::attach_event_leases(storage))),
    },
    Migration {
        old_form: "0.1.0 and 0.2.0: device tolerations without an operator",
        step: Step::Convert {
            prefixes: &[
                "/registry/resourceclaims/",
                "/registry/resourceclaimtemplates/",
            ],
            may_apply: |json| memmem::find(json, b"\"tolerations\"").is_some(),
            convert: objects::default_toleration_operators,
        },
    },
    Migration {
        old_form: "0.1.0 to 0.3.0: Nodes whose podCIDR is not the first of podCIDRs",
        step: Step::Convert {
            prefixes: &["/registry/minions/"],
            may_apply: objects::pod_cidrs_differ,
            convert: objects::sync_pod_cidrs,
        },
    },
    Migration {
        old_form: "0.1.0 to 0.3.0: Deployments with a rollback annotation that was ignored",
        step: Step::Convert {
            prefixes: &["/registry/deployments/"],
            may_apply: |json| memmem::find(json, objects::ROLLBACK_TO.as_bytes()).is_some(),
            convert: objects::drop_ignored_rollback,
        },
    },
    Migration {
        old_form: "0.3.0 and 0.4.0: Experiments with earlier names of faults",
        step: Step::Convert {
            prefixes: &[
                "/registry/chaos.kontiki.dev/experiments/",
                "/registry/chaos.kontiki.dev/clusterexperiments/",
            ],
            may_apply: |_| true,
            convert: kontiki_experiment::migrate::rename_faults,
        },
    },
    Migration {
        old_form: "0.4.0: the ClusterRoleBinding for agents of 0.2.0",
        step: Step::Repair(|storage| Box::pin(repairs::delete_legacy_agents_binding(storage))),
    },
];

impl Migration {
    /// Returns the conversion, if the value of this key may need it.
    fn conversion(&self, key: &[u8], value: &[u8]) -> Option<fn(&mut serde_json::Value) -> bool> {
        let Step::Convert {
            prefixes,
            may_apply,
            convert,
        } = self.step
        else {
            return None;
        };
        let has_prefix = prefixes.iter().any(|p| key.starts_with(p.as_bytes()));
        (has_prefix && may_apply(value)).then_some(convert)
    }
}

/// Returns false if [`convert`] would leave the value unchanged.
pub(crate) fn may_convert(key: &[u8], value: &[u8]) -> bool {
    let mut migrations = MIGRATIONS.iter();
    migrations.any(|migration| migration.conversion(key, value).is_some())
}

/// Brings a stored value into today's form. Only the resource's prefix of `key` is read.
pub(crate) fn convert(key: &[u8], value: &mut Bytes) {
    for migration in MIGRATIONS {
        // Whoever decodes a value that is not JSON reports that.
        if let Some(convert) = migration.conversion(key, value)
            && let Ok(mut object) = serde_json::from_slice::<serde_json::Value>(value)
            && convert(&mut object)
        {
            let mut object = object.to_value();
            codec::prune_empty_metadata(&mut object);
            *value = codec::to_bytes(&object);
        }
    }
}

/// Runs all repairs. Returns false if one has failed, so that they must run again.
pub(crate) async fn repair(storage: &Storage) -> bool {
    let mut is_done = true;
    for Migration { old_form, step } in MIGRATIONS {
        if let Step::Repair(repair) = step
            && let Err(error) = repair(storage).await
        {
            tracing::warn!(%error, old_form, "cannot migrate stored data; retrying");
            is_done = false;
        }
    }
    is_done
}
