//! The report's charts of the resources that each machine used.

use serde::Serialize;

use crate::check::growth::{self, Point};
use crate::history::History;

/// The curves of one resource.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UsageChart {
    pub resource: &'static str,
    pub is_in_bytes: bool,
    /// When the part begins that the check `no-growth` judges, in milliseconds.
    pub second_half: u64,
    pub curves: Vec<UsageCurve>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UsageCurve {
    pub machine: String,
    /// For each incarnation of the machine's process, the times in milliseconds and the values.
    pub incarnations: Vec<Vec<(u64, u64)>>,
}

pub(super) fn from_history(history: &History) -> Vec<UsageChart> {
    let second_half = growth::second_half(history).map_or(0, |(from, _)| from / 1_000_000);
    let mut charts: Vec<UsageChart> = Vec::new();
    for ((resource, machine), points) in growth::curves(history) {
        let plot = |point: &Point| (point.at / 1_000_000, point.value);
        let incarnations = points.chunk_by(|a, b| a.incarnation == b.incarnation);
        let curve = UsageCurve {
            machine: machine.to_owned(),
            incarnations: incarnations
                .map(|points| points.iter().map(plot).collect())
                .collect(),
        };
        match charts.last_mut() {
            Some(chart) if chart.resource == resource.label() => chart.curves.push(curve),
            _ => charts.push(UsageChart {
                resource: resource.label(),
                is_in_bytes: resource.is_in_bytes(),
                second_half,
                curves: vec![curve],
            }),
        }
    }
    charts
}
