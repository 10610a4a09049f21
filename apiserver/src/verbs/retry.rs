//! When a write is prepared again after a conflict.

use std::time::Duration;

use kontiki_base::Code;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::{Env, MonoTime};
use kontiki_registry::status::Status;

use crate::memory::objects::Checkpoint;
use crate::request::request_info::REQUEST_TIMEOUT;
use crate::storage::Target;

/// This many attempts follow each other without a pause.
const IMMEDIATE_ATTEMPTS: u32 = 4;
/// Only one of N concurrent writes wins each round. Without pauses, they would need N * N / 2
/// transactions.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(2));

/// The attempts of one write. As in upstream's `GuaranteedUpdate`, only time limits their number.
pub(crate) struct Attempts<'a> {
    env: &'a dyn Env,
    start: MonoTime,
    count: u32,
    backoff: Backoff,
    memory: Checkpoint,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(env: &'a dyn Env) -> Self {
        Self {
            env,
            start: env.now_mono(),
            count: 0,
            backoff: BACKOFF,
            memory: Checkpoint::new(),
        }
    }

    /// Waits until the next attempt may begin. Returns false if the request's time is up.
    pub(crate) async fn next(&mut self) -> bool {
        let earlier = self.count;
        self.count += 1;
        if earlier == 0 {
            return true;
        }
        self.memory.rewind();
        // After a pause, the state from the last conflict is usually stale. The attempt that fails
        // with it returns the current one, so the next must follow at once.
        if earlier >= IMMEDIATE_ATTEMPTS && earlier.is_multiple_of(2) {
            self.backoff.wait(self.env).await;
        }
        self.env.now_mono().since(self.start) < REQUEST_TIMEOUT
    }
}

/// Returns the error for a write that conflicted on every attempt.
pub(crate) fn contention_error(target: &Target) -> Status {
    let object_name = format!(
        "{} {:?}",
        target.resource_type.group_resource(),
        target.name
    );
    Status::new(
        Code::Conflict,
        format!("cannot write {object_name}: too many concurrent writes; please try again"),
    )
}
