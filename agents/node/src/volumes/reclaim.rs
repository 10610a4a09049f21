//! Gives the disk back: what this node has of volumes that are being deleted is removed, and only then are they gone.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kontiki_base::disk;
use kontiki_client::api::{Object, Scope};
use kontiki_control::controllers::finalizers;
use kontiki_control::controllers::storage::volume_protection;
use kontiki_control::{Kind, meta};
use tokio::sync::Notify;

use super::local;
use crate::follow::{News, follow};
use crate::work::Workshop;

/// A volume that a pod still has, or that cannot be removed, is looked at again after this long.
const AGAIN: Duration = Duration::from_secs(2);

/// The volumes that are to go, by name.
#[derive(Default)]
struct Leaving {
    volumes: Mutex<BTreeMap<String, PersistentVolume>>,
    changed: Notify,
}

impl Leaving {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, PersistentVolume>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_in(&self, object: &Object) {
        match object.parse::<PersistentVolume>() {
            Ok(volume) => {
                let about = &volume.metadata;
                // A claim may still have it: then something else holds it as well.
                let held = finalizers::holds(about, disk::DATA) && !finalizers::holds(about, volume_protection::FINALIZER);
                let name = meta::name(about).to_owned();
                if meta::deleting(about) && held {
                    self.lock().insert(name, volume)
                } else {
                    self.lock().remove(&name)
                };
            }
            Err(error) => tracing::warn!(%error, "a volume cannot be read"),
        }
    }

    fn tell(&self, news: News) {
        match news {
            News::All(objects) => {
                self.lock().clear();
                objects.iter().for_each(|object| self.take_in(object));
            }
            News::Put(object) => self.take_in(&object),
            News::Gone(key) => drop(self.lock().remove(&key.name)),
        }
        self.changed.notify_one();
    }
}

/// Looks after the volumes whose data is on this node, for ever.
pub(super) async fn look_after(shop: &Workshop) {
    let leaving = Leaving::default();
    let scope = Scope { label_selector: format!("{}={}", disk::NODE, disk::label(&shop.node.node_name)), ..Scope::default() };
    let following = follow(shop.objects.client(), &shop.env, Kind::PersistentVolume, &scope, |news| leaving.tell(news));
    let removing = async {
        loop {
            let all: Vec<PersistentVolume> = leaving.lock().values().cloned().collect();
            for volume in &all {
                let name = meta::name(&volume.metadata);
                match local::clear(volume, &shop.data_dir, shop.objects.client()).await {
                    Ok(true) => {
                        tracing::info!(volume = name, "the volume is gone from this node");
                        leaving.lock().remove(name);
                    }
                    Ok(false) => {}
                    Err(error) => tracing::warn!(volume = name, %error, "the data of a volume cannot be removed now"),
                }
            }
            let rest = leaving.lock().is_empty();
            tokio::select! {
                () = leaving.changed.notified() => {}
                () = shop.env.sleep(AGAIN), if !rest => {}
            }
        }
    };
    tokio::join!(following, removing);
}
