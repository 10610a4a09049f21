//! Custom and external metrics, from the adapters that serve them behind an `APIService`.

use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier};
use kontiki_base::Code;
use kontiki_client::api::Client;
use kontiki_control::autoscale::pods::{Level, Values, labels};
use kontiki_control::{Kind, quantity};
use serde_json::Value;

/// Groups with their versions, in the order in which they are tried.
type Api = (&'static str, &'static [&'static str]);
const CUSTOM: Api = ("custom.metrics.k8s.io", &["v1beta2", "v1beta1"]);
const EXTERNAL: Api = ("external.metrics.k8s.io", &["v1beta1"]);

fn escaped(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

/// The end of a path: the metric's name, and its selector as the parameter `key`.
fn tail(metric: &MetricIdentifier, key: &str) -> String {
    format!("{}?{key}={}", escaped(&metric.name), escaped(&metric.selector.as_ref().map(labels::text).unwrap_or_default()))
}

/// A value for each of the pods that `selector` selects.
pub(super) async fn pods(client: &Client, namespace: &str, metric: &MetricIdentifier, selector: &str) -> Result<Values, String> {
    let path = format!("{namespace}/pods/*/{}&labelSelector={}", tail(metric, "metricLabelSelector"), escaped(selector));
    let items = fetch(client, CUSTOM, &path).await?;
    Ok(Values::PerPod(items.into_iter().map(|(pod, milli)| (pod, Level { milli, ..Level::default() })).collect()))
}

/// The value of one object of the namespace, or of the namespace itself.
pub(super) async fn object(
    client: &Client,
    namespace: &str,
    metric: &MetricIdentifier,
    of: &CrossVersionObjectReference,
) -> Result<Values, String> {
    let object = match kind(of)? {
        Kind::Namespace => "metrics".into(),
        kind => format!("{kind}/{}", escaped(&of.name)),
    };
    fetch(client, CUSTOM, &format!("{namespace}/{object}/{}", tail(metric, "metricLabelSelector"))).await.map(total)
}

/// The sum of all series of an external metric.
pub(super) async fn external(client: &Client, namespace: &str, metric: &MetricIdentifier) -> Result<Values, String> {
    fetch(client, EXTERNAL, &format!("{namespace}/{}", tail(metric, "labelSelector"))).await.map(total)
}

/// The kind that a reference names.
pub(super) fn kind(of: &CrossVersionObjectReference) -> Result<Kind, String> {
    let version = of.api_version.as_deref().unwrap_or("v1");
    Kind::of(version, &of.kind).ok_or_else(|| format!("there is no kind {} in {version}", of.kind))
}

fn total(items: Vec<(String, i64)>) -> Values {
    Values::Total(items.into_iter().map(|(_, milli)| milli).fold(0, i64::saturating_add))
}

/// Thousandths, each with the name of its object.
async fn fetch(client: &Client, (group, versions): Api, path: &str) -> Result<Vec<(String, i64)>, String> {
    let mut refusals = Vec::new();
    for version in versions {
        match client.get_path(&format!("/apis/{group}/{version}/namespaces/{path}")).await {
            Ok(list) => return items(&list).ok_or_else(|| format!("{group} answers with no values, or with some that are no quantities")),
            Err(error) if error.code == Code::NotFound => refusals.push(error.message),
            Err(error) => return Err(format!("{group}: {}", error.message)),
        }
    }
    refusals.dedup();
    Err(format!("{group} does not have it ({}): an adapter must serve it behind an APIService", refusals.join("; ")))
}

fn items(list: &Value) -> Option<Vec<(String, i64)>> {
    let item = |item: &Value| {
        let milli = quantity::milli(item["value"].to_string().trim_matches('"'))?;
        Some((item["describedObject"]["name"].as_str().unwrap_or_default().to_owned(), milli))
    };
    list["items"].as_array().filter(|items| !items.is_empty())?.iter().map(item).collect()
}
