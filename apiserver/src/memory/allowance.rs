//! How much memory the API server's caches may use, and what the server uses.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_base::Code;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use parking_lot::RwLock;

use super::estimate;
use crate::error::Result;

/// In a namespace that has used up its share, an object can grow only to the next multiple of this
/// decoded size.
const GROWTH_STEP_BYTES: usize = 32 << 10;
/// The same where no memory is left. Many small objects must not grow to many times their size.
const LAST_GROWTH_STEP_BYTES: usize = 1 << 10;
/// An ordinary Lease is smaller than this, and can therefore always get another holder.
const LEASE_GROWTH_STEP_BYTES: usize = 8 << 10;

/// The share of an API server's caches in the memory of its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryAllowance {
    /// Limit for recent watch events in the cache. Watches that start before the oldest cached
    /// event read from the store's history.
    pub event_bytes: usize,
    /// Limit for the protobuf and masked forms of cached objects.
    pub encoding_bytes: usize,
    /// Whether memory is exhausted. If so, creating or enlarging objects fails.
    pub exhausted: bool,
}

/// The approximate memory use of an API server's caches, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Cached objects of all resource types that have been listed or watched, in all encodings.
    pub object_bytes: usize,
    /// What the other objects will take when somebody lists or watches them.
    pub unloaded_bytes: usize,
    /// Recent watch events in the cache.
    pub event_bytes: usize,
}

/// The change of an object's size in an update.
pub(crate) struct Growth<'a> {
    pub(crate) resource_type: &'a ResourceType,
    pub(crate) old: &'a Value,
    pub(crate) new: &'a Value,
}

impl Growth<'_> {
    /// Turns the verdict on a create into that on an update.
    pub(crate) fn unless_small(&self, verdict: Result<()>) -> Result<()> {
        self.unless_within_step(verdict, |object| {
            estimate::of_value(object) / GROWTH_STEP_BYTES
        })
    }

    /// Like [`Self::unless_small`], for a verdict that says that no memory is left. A new field manager
    /// does not count, because its update may be the one that scales a workload down.
    pub(crate) fn unless_tiny(&self, verdict: Result<()>) -> Result<()> {
        let step = match (&*self.resource_type.group, &*self.resource_type.kind) {
            ("coordination.k8s.io", "Lease") => LEASE_GROWTH_STEP_BYTES,
            _ => LAST_GROWTH_STEP_BYTES,
        };
        self.unless_within_step(verdict, |object| {
            let managers = estimate::of_value(&object["metadata"]["managedFields"]);
            estimate::of_value(object).saturating_sub(managers) / step
        })
    }

    fn unless_within_step(
        &self,
        verdict: Result<()>,
        steps: impl Fn(&Value) -> usize,
    ) -> Result<()> {
        verdict.or_else(|error| match steps(self.new) > steps(self.old) {
            true => Err(error),
            false => Ok(()),
        })
    }
}

/// Whether objects have filled the server's memory, or a namespace's share of it.
#[derive(Default)]
pub(crate) struct Exhaustion {
    is_exhausted: AtomicBool,
    full_namespaces: RwLock<BTreeSet<String>>,
}

impl Exhaustion {
    pub(crate) fn set(&self, is_exhausted: bool) {
        self.is_exhausted.store(is_exhausted, Ordering::Release);
    }

    pub(crate) fn set_full_namespaces(&self, namespaces: Vec<String>) {
        *self.full_namespaces.write() = namespaces.into_iter().collect();
    }

    /// Like [`Self::check`], for an update. Small changes such as a renewed Lease remain possible.
    pub(crate) fn check_growth(&self, namespace: &str, growth: &Growth<'_>) -> Result<()> {
        growth.unless_tiny(self.check_server())?;
        growth.unless_small(self.check(growth.resource_type, namespace))
    }

    fn check_server(&self) -> Result<()> {
        if self.is_exhausted.load(Ordering::Acquire) {
            let message = "the server's memory is used up: delete objects, or give the servers \
                more memory (--memory, or their cgroup's limit); `kontiki status` shows what uses it";
            return Err(Status::new(Code::NoSpace, message));
        }
        Ok(())
    }

    /// Fails while memory is exhausted. Called before an object is created.
    pub(crate) fn check(&self, resource_type: &ResourceType, namespace: &str) -> Result<()> {
        self.check_server()?;
        let full = self.full_namespaces.read();
        let is_limited = matches!(
            (&*resource_type.group, &*resource_type.kind),
            ("", "Pod" | "ReplicationController" | "Endpoints")
                | ("apps" | "batch" | "discovery.k8s.io", _)
        );
        if is_limited && full.contains(namespace) {
            let message = format!(
                "the pods and workloads in namespace {namespace} need too much memory in the \
                 controllers: delete some, make them smaller, or give the servers more memory"
            );
            return Err(Status::new(Code::NoSpace, message));
        }
        Ok(())
    }
}
