//! Freezes, replaces and thaws the state from outside openraft, to rebuild a corrupt member.

use std::io;
use std::path::PathBuf;
use std::sync::Weak;

use kontiki_base::ids::LogIndex;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::applier::{Applier, ApplyJob};

/// A weak handle to the apply thread for callers other than openraft. It does not keep the thread
/// alive.
pub(crate) enum ApplyHandle {
    Thread(mpsc::WeakSender<ApplyJob>),
    Inline(Weak<Mutex<Applier>>),
}

impl ApplyHandle {
    async fn call(
        &self,
        make_job: impl FnOnce(oneshot::Sender<io::Result<LogIndex>>) -> ApplyJob,
    ) -> io::Result<LogIndex> {
        let stopped_error = || io::Error::other("the apply thread has stopped");
        let (done, reply) = oneshot::channel();
        match self {
            Self::Thread(jobs) => {
                let jobs = jobs.upgrade().ok_or_else(stopped_error)?;
                jobs.send(make_job(done))
                    .await
                    .map_err(|_| stopped_error())?;
            }
            Self::Inline(applier) => {
                let applier = applier.upgrade().ok_or_else(stopped_error)?;
                applier.lock().handle_job(make_job(done))
            }
        }
        reply.await.map_err(|_| stopped_error())?
    }

    /// Defers entries until [`thaw`](Self::thaw) is called or the returned guard is dropped. Also
    /// returns the applied index.
    pub(crate) async fn freeze(&self) -> io::Result<(FreezeGuard<'_>, LogIndex)> {
        let guard = FreezeGuard(self);
        let applied_index = self.call(|done| ApplyJob::Freeze { done }).await?;
        Ok((guard, applied_index))
    }

    /// Replaces the state, which must be frozen, with a checkpoint that is at least as recent.
    /// Returns the checkpoint's applied index.
    pub(crate) async fn replace(&self, dir: PathBuf) -> io::Result<LogIndex> {
        self.call(|done| ApplyJob::Replace { dir, done }).await
    }

    /// Resumes applying entries.
    pub(crate) async fn thaw(&self) -> io::Result<LogIndex> {
        self.call(|done| ApplyJob::Thaw { done }).await
    }
}

/// Resumes applying when dropped. The task that froze the state may be aborted before it thaws it,
/// and shutdown waits for deferred entries.
pub(crate) struct FreezeGuard<'a>(&'a ApplyHandle);

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        let job = ApplyJob::Thaw {
            done: oneshot::channel().0,
        };
        match self.0 {
            ApplyHandle::Thread(jobs) => {
                if let Some(jobs) = jobs.upgrade() {
                    // The queue cannot be full: it has a slot for every sender, and each sender
                    // waits for its reply before it sends again.
                    drop(jobs.try_send(job));
                }
            }
            ApplyHandle::Inline(applier) => {
                if let Some(applier) = applier.upgrade() {
                    applier.lock().handle_job(job);
                }
            }
        }
    }
}
