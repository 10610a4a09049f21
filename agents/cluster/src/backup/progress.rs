//! The progress bar of commands that read or write a whole store.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use kontiki_store::snapshot::Progress;
use parking_lot::Mutex;

/// A progress bar that is drawn only on a terminal, and cleared when it is dropped.
pub struct ProgressDisplay {
    bar: ProgressBar,
    phase: Mutex<&'static str>,
}

impl Default for ProgressDisplay {
    fn default() -> Self {
        Self::new()
    }
}

impl ProgressDisplay {
    pub fn new() -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        Self {
            bar,
            phase: Mutex::new(""),
        }
    }

    pub fn update(&self, progress: Progress) {
        let mut phase = self.phase.lock();
        if *phase != progress.phase {
            *phase = progress.phase;
            let template = if progress.total == 0 {
                "{msg:9} {spinner} {elapsed}"
            } else {
                "{msg:9} {bar:40} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left"
            };
            self.bar.set_style(
                ProgressStyle::with_template(template).expect("the template is a constant"),
            );
            self.bar.set_message(progress.phase);
        }
        self.bar.set_length(progress.total);
        self.bar.set_position(progress.done);
    }

    /// Prints a line to stderr, above the bar.
    pub fn println(&self, line: &str) {
        self.bar.suspend(|| eprintln!("{line}"));
    }

    /// Clears the bar, so that other output can use its line.
    pub fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.clear();
    }
}
