//! What is done for drivers and their volumes beside the steps of pods.

use std::time::Duration;

use super::{expand, held, register};
use crate::work::Workshop;

/// The servers hear within this time that the node has let go of a volume.
const TELL_EVERY: Duration = Duration::from_millis(500);
/// Claims are asked this often whether they have grown.
const GROW_EVERY: Duration = Duration::from_secs(10);

/// Runs for ever.
pub(in crate::volumes) async fn look_after(shop: &Workshop) {
    let telling = async {
        loop {
            shop.env.sleep(TELL_EVERY).await;
            if let Err(error) = held::tell(&shop.data_dir, &shop.node.node_name, shop.objects.client()).await {
                tracing::debug!(error, "the Node object does not list the volumes in use yet");
            }
        }
    };
    let growing = async {
        loop {
            shop.env.sleep(GROW_EVERY).await;
            Box::pin(expand::all(shop)).await;
        }
    };
    tokio::join!(register::look_after(shop), telling, growing);
}
