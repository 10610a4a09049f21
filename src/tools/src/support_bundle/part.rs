//! One file of a bundle. If its source fails, hangs or is too large, the complete lines that it has
//! produced are kept.

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, timeout_at};

const MAX_PART_BYTES: usize = 8 << 20;

pub(super) struct Part {
    pub(super) name: String,
    pub(super) bytes: Vec<u8>,
    /// Why the file is incomplete or missing.
    pub(super) error: Option<anyhow::Error>,
}

impl Part {
    pub(super) async fn collect(
        name: impl Into<String>,
        deadline: Instant,
        fill: impl AsyncFnOnce(&mut Self) -> Result<()>,
    ) -> Self {
        let mut part = Self {
            name: name.into(),
            bytes: Vec::new(),
            error: None,
        };
        if let Err(error) = before(deadline, fill(&mut part)).await {
            // Half of a credential might not be recognized as one.
            let last_newline = part.bytes.iter().rposition(|byte| *byte == b'\n');
            part.bytes
                .truncate(last_newline.map_or(0, |index| index + 1));
            part.error = Some(error);
        }
        part
    }

    pub(super) fn missing(name: impl Into<String>, error: anyhow::Error) -> Self {
        Self {
            name: name.into(),
            bytes: Vec::new(),
            error: Some(error),
        }
    }

    pub(super) fn append(&mut self, bytes: impl AsRef<[u8]>) -> Result<()> {
        let bytes = bytes.as_ref();
        let free = MAX_PART_BYTES - self.bytes.len();
        self.bytes
            .extend_from_slice(&bytes[..bytes.len().min(free)]);
        ensure!(
            bytes.len() <= free,
            "truncated at {} MiB",
            MAX_PART_BYTES >> 20
        );
        Ok(())
    }
}

/// Runs `work`, and fails if it has not finished at the deadline.
pub(super) async fn before<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let outcome = timeout_at(deadline, work).await.ok();
    outcome.context("timed out")?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn source_that_hangs_or_is_too_large_leaves_its_complete_lines() {
        for (length, cause) in [(3, "timed out"), (MAX_PART_BYTES, "truncated at 8 MiB")] {
            let fill = async |part: &mut Part| {
                part.append("first\n")?;
                part.append("x".repeat(length))?;
                std::future::pending().await
            };
            let part = Part::collect("log", Instant::now(), fill).await;
            assert_eq!(part.bytes, b"first\n");
            assert_eq!(part.error.unwrap().to_string(), cause);
        }
    }
}
