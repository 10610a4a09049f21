//! The controllers, one file each, in rooms by subject. A room's `mod.rs` is its table.
//!
//! | room | whose objects it looks after |
//! |---|---|
//! | [`cluster`] | everybody's: namespaces, garbage, what every namespace gets |
//! | [`device`] | claims to devices |
//! | [`network`] | services |
//! | [`node`] | nodes, and the pods of lost ones |
//! | [`policy`] | what may be disturbed, and how much may be used |
//! | [`storage`] | volumes and claims |
//! | [`workload`] | whatever makes pods |
//!
//! What they share stands beside the rooms: [`controller`], [`input`], [`claim`], [`finalizers`], [`pods`], [`revisions`], [`scale`],
//! [`stranded`], [`template`].
//!
//! A reconcile sees the world as of at least its own last write: the shell does not run a key before the informers have delivered
//! what the key's last plan wrote. That takes the place of the *expectations* of Kubernetes' controllers.

pub mod claim;
pub mod cluster;
pub mod controller;
pub mod device;
pub mod finalizers;
pub mod input;
pub mod network;
pub mod node;
pub mod pods;
pub mod policy;
pub mod revisions;
pub mod scale;
pub mod storage;
pub mod stranded;
pub mod template;
pub mod workload;

use std::collections::BTreeMap;

use kontiki_base::env::WallMs;

pub use controller::{Controller, Dirty, Wake};
pub use input::{Failure, Input};

use crate::kind::Kind;
use crate::world::{Applied, BadObject, Change, GraphRow, NodeLiveness, ObjectId, Seen, World};

const ROOMS: [&[&Controller]; 7] =
    [cluster::TABLE, device::TABLE, network::TABLE, node::TABLE, policy::TABLE, storage::TABLE, workload::TABLE];

/// Every controller.
pub fn all() -> impl Iterator<Item = &'static Controller> {
    ROOMS.into_iter().flatten().copied()
}

/// Takes a change into the world, and says who must look at what because of it. An object that cannot be read changes nothing.
pub fn apply(world: &mut World, kind: Kind, change: Change<'_>) -> Result<(Applied, Vec<Dirty>), BadObject> {
    let applied = world.apply(kind, change)?;
    let dirty = woken(world, &applied.seen);
    Ok((applied, dirty))
}

/// Takes in that an object of any kind is there, or has changed, or is gone (`None`), and says who must look at what because of it.
pub fn observe(world: &mut World, id: ObjectId, row: Option<GraphRow>) -> Vec<Dirty> {
    let seen = world.observe(id, row);
    woken(world, &seen)
}

/// Time passes: takes in the heartbeats, and says who must look because of their age alone. To be called twice a second.
pub fn tick(world: &mut World, now: WallMs, liveness: BTreeMap<String, NodeLiveness>) -> Vec<Dirty> {
    let seen = world.tick(now, liveness);
    woken(world, &[seen])
}

/// Takes in the authorities that pods get, and says who must look because they are others.
pub fn set_root_ca(world: &mut World, pem: String) -> Vec<Dirty> {
    let (publisher, mut out) = (&cluster::root_ca::CONTROLLER, Vec::new());
    if world.settings.root_ca_pem != pem {
        world.settings.root_ca_pem = pem;
        (publisher.all)(world, &mut Wake::of(publisher, &mut out));
    }
    out
}

/// Everything there is to look at, for a new leader: every key of every controller.
pub fn everything(world: &World) -> Vec<Dirty> {
    collect(|controller, wake| (controller.all)(world, wake))
}

fn woken(world: &World, seen: &[Seen]) -> Vec<Dirty> {
    collect(|controller, wake| seen.iter().for_each(|seen| (controller.wakes)(world, seen, wake)))
}

fn collect(ask: impl Fn(&'static Controller, &mut Wake<'_>)) -> Vec<Dirty> {
    let mut out = Vec::new();
    for controller in all() {
        ask(controller, &mut Wake::of(controller, &mut out));
    }
    out.sort();
    out.dedup();
    out
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::plan::Plan;
    use kontiki_base::object::ObjectKey;

    #[test]
    fn who_takes_the_place_of_another_is_seen_as_two() {
        let mut world = World::default();
        let mut seen = |uid: &str| {
            let pod = format!(r#"{{"metadata":{{"name":"p","namespace":"d","uid":"{uid}"}},"spec":{{"nodeName":"n","containers":[]}}}}"#);
            apply(&mut world, Kind::Pod, Change::Upsert(pod.as_bytes())).unwrap().0.seen
        };
        assert_eq!([seen("1").len(), seen("1").len()], [1, 1]);
        let both = seen("2");
        assert!(matches!(both.as_slice(), [Seen::Pod(gone), Seen::Pod(new)] if gone.new.is_none() && new.old.is_none()), "{both:?}");
        assert_eq!(world.pods_on("n").count(), 1);
    }

    #[test]
    fn pods_that_concern_nobody_stay_packed() {
        let mut world = World::default();
        let mut put =
            |kind, object: serde_json::Value| drop(apply(&mut world, kind, Change::Upsert(object.to_string().as_bytes())).unwrap());
        let named = |name: &str| serde_json::json!({ "name": name, "namespace": "d", "uid": name, "labels": { "app": name } });
        put(Kind::Namespace, serde_json::json!({ "metadata": { "name": "d" } }));
        put(
            Kind::Node,
            serde_json::json!({ "metadata": { "name": "n" }, "status": { "conditions": [{ "type": "Ready", "status": "True" }] } }),
        );
        for name in ["web", "other", "another"] {
            put(Kind::Pod, serde_json::json!({ "metadata": named(name), "spec": { "nodeName": "n", "containers": [] } }));
        }
        put(Kind::ReplicaSet, serde_json::json!({ "metadata": named("set"), "spec": { "selector": { "matchLabels": { "app": "web" } } } }));
        put(Kind::Service, serde_json::json!({ "metadata": named("service"), "spec": { "selector": { "app": "web" } } }));
        for dirty in everything(&world) {
            let _ = (dirty.controller.reconcile)(&Input { key: &dirty.key, world: &world, now: WallMs(0), failure: None });
        }
        let unpacked = [(); 2].map(|()| {
            world.pods.rest();
            world.pods.unpacked()
        });
        assert_eq!(unpacked, [1, 0]);
    }

    #[test]
    fn names_are_given_once_and_an_empty_world_is_quiet() {
        let world = World::default();
        let names: BTreeSet<&str> = all().map(|controller| controller.name).collect();
        assert_eq!(names.len(), all().count());
        for controller in all() {
            for key in [ObjectKey::default(), ObjectKey::new("ns", "x"), ObjectKey::new("ns", "pods/x")] {
                let input = Input { key: &key, world: &world, now: WallMs(0), failure: None };
                assert_eq!((controller.reconcile)(&input), Plan::nothing(), "{}", controller.name);
            }
        }
    }
}
