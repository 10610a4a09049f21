//! The availability of aggregated APIs, as kube-aggregator's metrics report it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The availability of an `APIService`.
#[derive(Default)]
struct Availability {
    is_unavailable: bool,
    /// How often it became unavailable, by reason.
    outages: BTreeMap<&'static str, u64>,
}

/// The availability of each `APIService`, by name.
#[derive(Default)]
pub(crate) struct AvailabilityMetrics(Mutex<BTreeMap<String, Availability>>);

impl AvailabilityMetrics {
    /// Records the name of every aggregated API, with the reason if it is unavailable.
    pub(crate) fn record<'a>(&self, probed: impl Iterator<Item = (&'a str, Option<&'static str>)>) {
        let mut current = self.0.lock();
        let mut previous = std::mem::take(&mut *current);
        for (name, reason) in probed {
            let mut api = previous.remove(name).unwrap_or_default();
            if let Some(reason) = reason.filter(|_| !api.is_unavailable) {
                *api.outages.entry(reason).or_default() += 1;
            }
            api.is_unavailable = reason.is_some();
            current.insert(name.to_owned(), api);
        }
    }

    pub(crate) fn encode(&self, out: &mut String) -> std::fmt::Result {
        let mut registry = Registry::default();
        let unavailable = Family::<[(&str, String); 1], Gauge>::default();
        // The counter's family would have the gauge's name, which OpenMetrics forbids. A gauge can
        // carry the counter's full name instead.
        let outages = Family::<[(&str, String); 2], Gauge>::default();
        for (name, api) in &*self.0.lock() {
            let name = ("name", name.clone());
            unavailable
                .get_or_create(std::array::from_ref(&name))
                .set(api.is_unavailable.into());
            for (reason, count) in &api.outages {
                outages
                    .get_or_create(&[name.clone(), ("reason", (*reason).into())])
                    .set(count.cast_signed());
            }
        }
        registry.register(
            "aggregator_unavailable_apiservice",
            "1 if an aggregated API is unavailable",
            unavailable,
        );
        registry.register(
            "aggregator_unavailable_apiservice_total",
            "Number of times that an aggregated API became unavailable, by reason",
            outages,
        );
        prometheus_client::encoding::text::encode_registry(out, &registry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_is_counted_once_and_forgotten_with_its_api() {
        let metrics = AvailabilityMetrics::default();
        let after = |probed: &[(&str, Option<&'static str>)]| {
            metrics.record(probed.iter().copied());
            let mut text = String::new();
            metrics.encode(&mut text).unwrap();
            let samples = text
                .lines()
                .filter_map(|line| line.strip_prefix("aggregator_unavailable_apiservice"));
            samples.collect::<Vec<_>>().join("; ")
        };
        let down = [("v1.a", Some("MissingEndpoints"))];
        after(&down);
        let outages = r#"_total{name="v1.a",reason="MissingEndpoints"} 1"#;
        assert_eq!(after(&down), format!(r#"{{name="v1.a"}} 1; {outages}"#));
        assert_eq!(
            after(&[("v1.a", None)]),
            format!(r#"{{name="v1.a"}} 0; {outages}"#)
        );
        assert_eq!(after(&[]), "");
    }
}
