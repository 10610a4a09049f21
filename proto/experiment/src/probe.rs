//! Probes: the user's checks of an application, with the thresholds that decide the verdict.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::duration::HumanDuration;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Probe {
    /// The probe's name in reports.
    pub name: String,
    /// The namespace of the Service, pod or object. By default, the experiment's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// What the probe does.
    pub check: Check,
    /// The interval between the starts of two checks.
    #[serde(default = "default_interval")]
    pub every: HumanDuration,
    /// A check that takes longer has failed. For a condition, the API counts as down instead.
    #[serde(default = "default_timeout")]
    pub timeout: HumanDuration,
    /// How much failure is acceptable while faults are injected. By default, none.
    #[serde(default)]
    pub during: Tolerance,
    /// How soon after the last fault the check must succeed, three times in a row.
    #[serde(default = "default_recovery")]
    pub recovery: HumanDuration,
    /// Runs the check only at the end, when the other probes have recovered.
    #[serde(default, rename = "final")]
    pub is_final: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Tolerance {
    /// The probe fails when it has had no success for longer than this, counted from the start of a
    /// failed check. This also holds while it recovers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outage: Option<HumanDuration>,
    /// The percentage of checks that must succeed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub success: Option<u8>,
}

impl Tolerance {
    /// Returns the length of an outage that fails the probe, if there is a limit.
    pub fn outage_limit(self) -> Option<Duration> {
        match (self.outage, self.success) {
            (None, None) => Some(Duration::ZERO),
            (outage, _) => outage.map(|outage| outage.0),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Check {
    /// A GET request to a ready pod of a Service gets a status from 200 to 399.
    Http {
        service: String,
        /// A port of the Service.
        port: u16,
        #[serde(default)]
        path: String,
        /// Text that the response must contain.
        #[serde(default)]
        contains: String,
        /// Uses HTTPS, without verifying the certificate.
        #[serde(default)]
        tls: bool,
    },
    /// A ready pod of a Service accepts a TCP connection.
    Tcp { service: String, port: u16 },
    /// A ready pod of a Service reports `SERVING` in the gRPC health protocol.
    Grpc {
        service: String,
        port: u16,
        /// The gRPC service to ask about. By default, the server as a whole.
        #[serde(default)]
        name: String,
    },
    /// A command in a ready pod exits with 0.
    Exec {
        /// A label selector. One of the matching pods runs the command.
        selector: String,
        /// By default, the pod's first container.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        container: Option<String>,
        command: Vec<String>,
    },
    /// A command on the machine of `kontiki chaos real` exits with 0.
    Command(Vec<String>),
    /// An object has a condition.
    Condition {
        /// The plural name and the API group, such as `deployments.apps`.
        resource: String,
        name: String,
        #[serde(rename = "type")]
        condition_type: String,
        #[serde(default = "default_condition_status")]
        status: String,
    },
    /// A Prometheus query returns at least one value, and all values are within the bounds.
    Prometheus {
        /// The Service of the Prometheus server.
        service: String,
        port: u16,
        query: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        min: Option<f64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max: Option<f64>,
    },
}

/// Why a check failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct Failure(pub String);

impl Failure {
    /// The reason ends up in an object's status, so its length is limited.
    const MAX_CHARS: usize = 300;

    pub fn new(reason: impl std::fmt::Display) -> Self {
        let reason = reason.to_string();
        let printable = reason
            .trim()
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c });
        Self(printable.take(Self::MAX_CHARS).collect())
    }
}

impl Probe {
    /// Describes what the probe requires, for reports.
    pub fn requirement(&self) -> String {
        let subject = match &self.check {
            Check::Http {
                service,
                port,
                path,
                ..
            } => format!("GET {service}:{port}{path}"),
            Check::Tcp { service, port } => format!("a TCP connection to {service}:{port}"),
            Check::Grpc { service, port, .. } => format!("the health check of {service}:{port}"),
            Check::Exec { command, .. } | Check::Command(command) => {
                format!("the command `{}`", command.join(" "))
            }
            Check::Condition {
                resource,
                name,
                condition_type,
                status,
            } => {
                format!("the check for {condition_type}={status} on {resource}/{name}")
            }
            Check::Prometheus { query, .. } => format!("the check of `{query}`"),
        };
        let mut parts = vec![format!(
            "succeeds within {} after the last fault",
            self.recovery
        )];
        match self.during.outage_limit().filter(|_| !self.is_final) {
            Some(Duration::ZERO) => parts.push("never fails during faults".to_owned()),
            Some(limit) => parts.push(format!(
                "never fails for more than {}",
                HumanDuration(limit)
            )),
            None => {}
        }
        parts.extend(
            self.during
                .success
                .map(|rate| format!("succeeds {rate} % of the time")),
        );
        format!("{subject} {}", parts.join(", and "))
    }
}

/// Checks that `object` has a condition of this type and status.
pub fn check_condition(object: &Value, condition_type: &str, status: &str) -> Result<(), Failure> {
    let mut conditions = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    match conditions.find(|condition| condition["type"] == condition_type) {
        Some(condition) if condition["status"] == status => Ok(()),
        Some(condition) => {
            let actual = condition["status"].as_str().unwrap_or_default();
            Err(Failure::new(format!("{condition_type} is {actual}")))
        }
        None => Err(Failure::new(format!(
            "the object has no condition {condition_type}"
        ))),
    }
}

/// Checks the body of a response from Prometheus' `/api/v1/query`.
pub fn check_query_result(body: &str, min: Option<f64>, max: Option<f64>) -> Result<(), Failure> {
    let response: Value = serde_json::from_str(body)
        .map_err(|error| Failure::new(format!("cannot read the query's result: {error}")))?;
    let result = &response["data"]["result"];
    let samples: Vec<&Value> = match response["data"]["resultType"].as_str() {
        Some("scalar") => vec![result],
        Some("vector") => result
            .as_array()
            .into_iter()
            .flatten()
            .map(|s| &s["value"])
            .collect(),
        _ => {
            return Err(Failure::new(
                "the query returned neither a scalar nor an instant vector",
            ));
        }
    };
    if samples.is_empty() {
        return Err(Failure::new("the query returned no data"));
    }
    let bounds = min.unwrap_or(f64::NEG_INFINITY)..=max.unwrap_or(f64::INFINITY);
    for sample in samples {
        let text = sample[1].as_str().unwrap_or_default();
        if !text.parse().is_ok_and(|value: f64| bounds.contains(&value)) {
            return Err(Failure::new(format!(
                "the query returned {text}, outside {bounds:?}"
            )));
        }
    }
    Ok(())
}

fn default_interval() -> HumanDuration {
    HumanDuration::secs(1)
}

fn default_timeout() -> HumanDuration {
    HumanDuration::secs(3)
}

fn default_recovery() -> HumanDuration {
    HumanDuration::secs(60)
}

fn default_condition_status() -> String {
    "True".to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn query_must_return_values_within_the_bounds() {
        let vector = |values: &[&str]| {
            let result: Vec<Value> = values.iter().map(|v| json!({"value": [1, v]})).collect();
            json!({"data": {"resultType": "vector", "result": result}}).to_string()
        };
        let check = |body: &str| check_query_result(body, Some(0.0), Some(0.5));
        assert_eq!(check(&vector(&["0", "0.5"])), Ok(()));
        assert_eq!(
            check(r#"{"data": {"resultType": "scalar", "result": [1, "0.1"]}}"#),
            Ok(())
        );
        for (body, expected) in [
            (vector(&["0.1", "0.6"]), "returned 0.6"),
            (vector(&["NaN"]), "returned NaN"),
            (vector(&[]), "no data"),
            (
                r#"{"data": {"resultType": "matrix"}}"#.to_owned(),
                "neither",
            ),
            ("<html>".to_owned(), "cannot read"),
        ] {
            let failure = check(&body).unwrap_err();
            assert!(failure.0.contains(expected), "{failure}");
        }
    }

    #[test]
    fn condition_must_exist_with_the_status() {
        let object = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
        assert_eq!(check_condition(&object, "Ready", "False"), Ok(()));
        assert_eq!(
            check_condition(&object, "Ready", "True").unwrap_err().0,
            "Ready is False"
        );
        assert!(check_condition(&object, "Available", "True").is_err());
    }
}
