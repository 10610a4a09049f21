//! Exponential backoff for replacing terminated daemon pods on a node. The first pod is replaced
//! immediately, the second after one second, and the delay then doubles up to 15 minutes.
//!
//! Each pod has an annotation with the number of consecutive terminations before it, so the backoff
//! survives a controller restart.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::WallMs;

use crate::meta;

/// Pod annotation with the number of consecutive pods that terminated on the node before this one.
pub(super) const TERMINATIONS_ANNOTATION: &str = "kontiki.dev/ended-before";

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(15));
/// If a pod ran for longer than this before it terminated, the count of consecutive terminations is
/// reset.
const BACKOFF_RESET_PERIOD_MS: i64 = 30 * 60_000;

fn previous_terminations(pod: &Pod) -> u32 {
    meta::annotation(&pod.metadata, TERMINATIONS_ANNOTATION)
        .and_then(|n| n.parse().ok())
        .unwrap_or(0)
}

/// Returns when the pod was created, which is also when its predecessor was deleted.
fn created_at(pod: &Pod) -> i64 {
    pod.metadata
        .creation_timestamp
        .as_ref()
        .map_or(0, meta::millis)
}

/// Returns the time until a terminated pod may be replaced.
pub(super) fn remaining_ms(pod: &Pod, now: WallMs) -> u64 {
    let Some(doublings) = previous_terminations(pod).checked_sub(1) else {
        return 0;
    };
    let backoff_ms = i64::try_from(BACKOFF.delay(doublings).as_millis()).unwrap_or(i64::MAX);
    u64::try_from(created_at(pod).saturating_add(backoff_ms) - now.0).unwrap_or(0)
}

/// Returns the number of consecutive terminations, including this pod's.
pub(super) fn terminations_including(pod: &Pod, now: WallMs) -> u32 {
    if now.0 - created_at(pod) > BACKOFF_RESET_PERIOD_MS {
        1
    } else {
        previous_terminations(pod).saturating_add(1)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn backoff_doubles_up_to_maximum_and_resets() {
        let pod = |terminations: &str| -> Pod {
            let annotations = json!({ TERMINATIONS_ANNOTATION: terminations });
            serde_json::from_value(json!({
                "metadata": {
                    "creationTimestamp": "1970-01-01T00:01:40Z",
                    "annotations": annotations,
                },
            }))
            .unwrap()
        };
        let creation_time = WallMs(100_000);
        let backoffs: Vec<u64> = ["", "0", "1", "2", "3", "10", "11", "4000000000"]
            .map(|n| remaining_ms(&pod(n), creation_time) / 1_000)
            .to_vec();
        assert_eq!(backoffs, [0, 0, 1, 2, 4, 512, 900, 900]);
        assert_eq!(remaining_ms(&pod("3"), WallMs(101_500)), 2_500);
        assert_eq!(
            (
                terminations_including(&pod(""), creation_time),
                terminations_including(&pod("3"), creation_time),
                terminations_including(&pod("3"), WallMs(1_900_001))
            ),
            (1, 4, 1)
        );
    }
}
