//! The definition of a controller: its reconcile function, and the event handlers that decide which
//! keys to enqueue.

use std::cmp::Ordering;
use std::fmt;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;

use super::input::Input;
use crate::cluster_state::{ClusterState, Delta};
use crate::meta;
use crate::plan::Plan;

/// A controller. Controllers are compared and ordered by name.
pub struct Controller {
    /// The name used in metrics, events and `fieldManager`.
    pub name: &'static str,
    /// Reconciles one key.
    pub reconcile: fn(&Input<'_>) -> Plan,
    /// Enqueues the keys that a change affects. It must ignore changes that the controller does not
    /// depend on, so that an idle cluster stays idle.
    pub on_change: fn(&ClusterState, &Delta, &mut Enqueue<'_>),
    /// Enqueues every key of the controller. Called when a server becomes the leader.
    pub enqueue_all: fn(&ClusterState, &mut Enqueue<'_>),
    /// Minimum delay before a key is reconciled again after a plan that wrote something. Changes
    /// during the delay are batched. The first change after an idle period is handled immediately.
    pub min_interval: Duration,
}

impl fmt::Debug for Controller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Controller {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Controller {}

impl PartialOrd for Controller {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Controller {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name.cmp(other.name)
    }
}

/// A key that a controller must reconcile.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReconcileRequest {
    pub controller: &'static Controller,
    pub key: ObjectKey,
}

/// Collects the reconcile requests of one controller.
#[derive(Debug)]
pub struct Enqueue<'a> {
    controller: &'static Controller,
    requests: &'a mut Vec<ReconcileRequest>,
}

impl<'a> Enqueue<'a> {
    pub fn new(controller: &'static Controller, requests: &'a mut Vec<ReconcileRequest>) -> Self {
        Self {
            controller,
            requests,
        }
    }

    pub fn key(&mut self, key: ObjectKey) {
        self.requests.push(ReconcileRequest {
            controller: self.controller,
            key,
        });
    }

    pub fn keys<'k>(&mut self, keys: impl Iterator<Item = &'k ObjectKey>) {
        keys.for_each(|key| self.key(key.clone()));
    }

    /// Enqueues the key of an object.
    pub fn object(&mut self, meta: &ObjectMeta) {
        self.key(meta::key(meta));
    }

    /// Enqueues the empty key, which a controller uses to reconcile the whole cluster at once.
    pub fn singleton(&mut self) {
        self.key(ObjectKey::default());
    }
}
