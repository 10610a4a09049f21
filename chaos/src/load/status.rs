//! The client of the check `honest-status`. It keeps reading each server's status report, which
//! `kontiki status` prints, and the gauge on which the alert fires.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::kv::RunContext;
use super::rest::{Request, ServerClient};
use crate::history::{Nanos, Record, ReportedProblem, StatusSample};

const STATUS_PATH: &str = "/console/status";
const PROBLEMS_GAUGE: &str = "kontiki_problems";

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// The metrics page is large, so it is scraped less often.
const SCRAPE_INTERVAL: Nanos = 3_000_000_000;

#[derive(Deserialize)]
struct StatusReport {
    problems: Vec<ReportedProblem>,
}

/// Polls one server.
pub struct StatusClient {
    run: Arc<RunContext>,
    member: usize,
    server: ServerClient,
    /// Whether an earlier binary has created the cluster. It then gets no cluster key, which would
    /// prevent a rollback.
    is_upgraded: bool,
    /// When the last request was sent that got a clean report, or 0 if the last report was not.
    last_clean: AtomicU64,
    /// When the last report arrived that was not clean.
    last_problem: AtomicU64,
}

impl StatusClient {
    pub fn new(
        run: Arc<RunContext>,
        member: usize,
        server: ServerClient,
        is_upgraded: bool,
    ) -> Self {
        Self {
            run,
            member,
            server,
            is_upgraded,
            last_clean: AtomicU64::new(0),
            last_problem: AtomicU64::new(0),
        }
    }

    /// Returns whether the reports after `at` have been clean for long enough to include a scrape.
    pub fn is_clean_since(&self, at: Nanos) -> bool {
        let since = at.max(self.last_problem.load(Ordering::Relaxed));
        self.last_clean.load(Ordering::Relaxed) > since + SCRAPE_INTERVAL
    }

    /// Records samples until the future is dropped.
    pub async fn poll(&self) {
        let mut next_scrape = 0;
        loop {
            let at = self.run.now();
            let sample = self.sample(at, at >= next_scrape).await;
            if at >= next_scrape {
                next_scrape = at + SCRAPE_INTERVAL;
            }
            if sample.is_clean() {
                self.last_clean.store(at, Ordering::Relaxed);
            } else {
                self.last_clean.store(0, Ordering::Relaxed);
                self.last_problem
                    .store(sample.returned_at, Ordering::Relaxed);
            }
            self.run.recorder.record(Record::Status(sample));
            let elapsed = Duration::from_nanos(self.run.now() - at);
            self.run
                .env
                .sleep(POLL_INTERVAL.saturating_sub(elapsed))
                .await;
        }
    }

    async fn sample(&self, at: Nanos, scrape: bool) -> StatusSample {
        let alerts = async {
            if scrape {
                self.alerts().await
            } else {
                Ok(Vec::new())
            }
        };
        let mut sample = StatusSample {
            at,
            member: self.member,
            ..StatusSample::default()
        };
        match tokio::try_join!(self.problems(), alerts) {
            Ok(reported) => (sample.problems, sample.alerts) = reported,
            Err(error) => sample.error = Some(format!("{error:#}")),
        }
        if self.is_upgraded {
            for problems in [&mut sample.problems, &mut sample.alerts] {
                problems.retain(|problem| problem.cause != "cluster-key");
            }
        }
        sample.returned_at = self.run.now();
        sample
    }

    async fn problems(&self) -> Result<Vec<ReportedProblem>> {
        let request = Request::get(STATUS_PATH);
        let body = self.server.send(&request, REQUEST_TIMEOUT).await?;
        let report: StatusReport = serde_json::from_slice(&body).context("invalid report")?;
        Ok(report.problems)
    }

    async fn alerts(&self) -> Result<Vec<ReportedProblem>> {
        let request = Request::get("/metrics");
        let page = self.server.send(&request, REQUEST_TIMEOUT).await;
        let page = page.context("cannot scrape /metrics")?;
        let page = String::from_utf8_lossy(&page);
        Ok(page.lines().filter_map(parse_alert).collect())
    }
}

/// Parses a line of a metrics page, if it is a series of [`PROBLEMS_GAUGE`] that is above zero.
fn parse_alert(line: &str) -> Option<ReportedProblem> {
    let series = line.strip_prefix(PROBLEMS_GAUGE)?.strip_prefix('{')?;
    let (labels, value) = series.rsplit_once('}')?;
    let label = |name: &str| {
        let mut pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
        let value = pairs
            .find(|(key, _)| *key == name)
            .map_or("", |pair| pair.1);
        value.trim_matches('"').to_owned()
    };
    (value.trim().parse::<f64>().ok()? > 0.0).then(|| ReportedProblem {
        machine: label("machine"),
        cause: label("cause"),
        what: PROBLEMS_GAUGE.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_series_above_zero_are_alerts() {
        let page = "# TYPE kontiki_problems gauge\n\
                    kontiki_problems{machine=\"a\",cause=\"clock\"} 1\n\
                    kontiki_problems{cause=\"no-leader\",machine=\"\"} 2.0\n\
                    kontiki_problems{machine=\"b\",cause=\"kms\"} 0\n\
                    kontiki_problems_total{machine=\"c\",cause=\"kms\"} 1\n";
        let alerts: Vec<_> = (page.lines().filter_map(parse_alert))
            .map(|alert| format!("{}/{}", alert.machine, alert.cause))
            .collect();
        assert_eq!(alerts, ["a/clock", "/no-leader"]);
    }
}
