//! When a write is prepared again after a conflict.

use kontiki_base::Code;
use kontiki_base::env::{Env, MonoTime};
use kontiki_registry::status::Status;

use crate::memory::objects::Checkpoint;
use crate::request::request_info::REQUEST_TIMEOUT;
use crate::storage::Target;

/// The attempts of one write. As in upstream's `GuaranteedUpdate`, they follow each other at once,
/// and only time limits their number.
pub(crate) struct Attempts<'a> {
    env: &'a dyn Env,
    start: MonoTime,
    is_first: bool,
    memory: Checkpoint,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(env: &'a dyn Env) -> Self {
        Self {
            env,
            start: env.now_mono(),
            is_first: true,
            memory: Checkpoint::new(),
        }
    }

    /// Begins the next attempt. Returns false if the request's time is up.
    pub(crate) fn begin(&mut self) -> bool {
        if std::mem::take(&mut self.is_first) {
            return true;
        }
        self.memory.rewind();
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
