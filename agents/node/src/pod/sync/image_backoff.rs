//! Ends the backoff of a failed pull early if the image reaches the node in another way: through an
//! import, or through the pull of another pod.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{SyncInput, SyncLoop};

const CHECK_INTERVAL_MS: i64 = 10_000;

/// The checks for the images of one pod.
#[derive(Default)]
pub(super) struct ImageChecks {
    due_ms: Option<i64>,
    /// Each image ends a backoff only once, because the pod may have to pull it all the same.
    found: BTreeSet<String>,
}

impl SyncLoop {
    pub(super) fn check_images_in_backoff(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        let blocked = || entry.state.blocked.values();
        let checks = &mut entry.image_checks;
        checks.found.retain(|i| blocked().any(|b| b.image == *i));
        let images: BTreeSet<String> = blocked()
            .filter(|b| b.until_ms > now && !b.image.is_empty() && !checks.found.contains(&b.image))
            .map(|b| b.image.clone())
            .collect();
        if images.is_empty() {
            checks.due_ms = None;
            return;
        }
        let is_due = checks.due_ms.take_if(|due_ms| *due_ms <= now).is_some();
        let due_ms = *checks.due_ms.get_or_insert(now + CHECK_INTERVAL_MS);
        entry.wake_at(Some(due_ms));
        for image in images.into_iter().filter(|_| is_due) {
            self.spawn_image_check(uid.to_owned(), image);
        }
    }

    fn spawn_image_check(&self, uid: String, image: String) {
        let runtime = Arc::clone(&self.ctx.runtime);
        let inputs = self.inputs.clone();
        let check = async move {
            // After an error the backoff runs its course, and the next pull reports the cause.
            if let Ok(Some(_)) = runtime.image_status(&image).await {
                let _ = inputs.send(SyncInput::ImageFound { uid, image }).await;
            }
        };
        self.ctx.env.spawn("image check", Box::pin(check));
    }

    pub(super) fn handle_image_found(&mut self, uid: &str, image: String) {
        let now = self.now();
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        for blocked in entry
            .state
            .blocked
            .values_mut()
            .filter(|b| b.image == image)
        {
            blocked.until_ms = now;
        }
        entry.image_checks.found.insert(image);
        entry.dirty = true;
    }
}
