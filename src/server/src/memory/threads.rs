//! Keeps the number of threads low, because the allocator caches free memory for each.

use std::time::Duration;

use tokio::runtime::Builder;

/// Tokio gives a blocking task to the thread that has been idle longest. With its default of 10 s, a
/// few tasks per second keep every thread of an earlier burst alive for good.
const THREAD_KEEP_ALIVE: Duration = Duration::from_millis(250);

/// Returns the builder for each runtime of the process.
pub fn runtime_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.enable_all().thread_keep_alive(THREAD_KEEP_ALIVE);
    builder
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Barrier};

    use super::*;

    #[test]
    fn threads_of_a_burst_end_although_tasks_keep_coming() {
        const BURST: usize = 32;
        static STOPPED: AtomicUsize = AtomicUsize::new(0);
        let runtime = runtime_builder()
            .on_thread_stop(|| _ = STOPPED.fetch_add(1, Ordering::Relaxed))
            .build()
            .unwrap();
        let all_running = Arc::new(Barrier::new(BURST + 1));
        for _ in 0..BURST {
            let all_running = all_running.clone();
            runtime.spawn_blocking(move || all_running.wait());
        }
        all_running.wait();
        let trickle = async {
            while STOPPED.load(Ordering::Relaxed) < BURST / 2 {
                tokio::task::spawn_blocking(|| ()).await.unwrap();
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let ended = async { tokio::time::timeout(Duration::from_secs(30), trickle).await };
        runtime.block_on(ended).expect("idle threads should end");
    }
}
