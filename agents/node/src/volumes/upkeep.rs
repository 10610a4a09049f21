//! What is done for the node's volumes beside its pods.

use super::{csi, reclaim, resize};
use crate::work::Workshop;

/// Looks after them, for ever.
pub async fn look_after(shop: &Workshop) {
    tokio::join!(reclaim::look_after(shop), csi::look_after(shop), resize::run(shop));
}
