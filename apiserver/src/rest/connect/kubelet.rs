//! Helpers for building requests to a node agent's kubelet API.

use kontiki_registry::status::Status;
use kontiki_tree::Value;

use crate::error::Result;

/// Encodes pairs as a query string.
pub(crate) fn encode_query<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish()
}

/// Returns the requested container's name. If none is requested, the pod must have exactly one
/// container.
pub(crate) fn resolve_container(pod: &Value, requested: &str) -> Result<String> {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let names = |field: &str| {
        let list = pod["spec"][field].as_array().into_iter().flatten();
        list.filter_map(|c| c["name"].as_str())
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let containers = names("containers");
    if requested.is_empty() {
        return match containers.as_slice() {
            [only] => Ok(only.clone()),
            _ => Err(Status::bad_request(format!(
                "a container name must be specified for pod {name}, choose one of: [{}]",
                containers.join(" ")
            ))),
        };
    }
    let exists = ["containers", "initContainers", "ephemeralContainers"]
        .iter()
        .any(|f| names(f).iter().any(|n| n == requested));
    if exists {
        Ok(requested.to_owned())
    } else {
        Err(Status::bad_request(format!(
            "container {requested} is not valid for pod {name}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn container_defaults_only_if_there_is_one() {
        let single = json!({
            "metadata": { "name": "p" },
            "spec": { "containers": [{ "name": "a" }], "initContainers": [{ "name": "i" }] },
        });
        let multiple = json!({
            "metadata": { "name": "p" },
            "spec": { "containers": [{ "name": "a" }, { "name": "b" }] },
        });
        assert_eq!(resolve_container(&single, "").unwrap(), "a");
        assert_eq!(resolve_container(&single, "i").unwrap(), "i");
        assert_eq!(
            resolve_container(&multiple, "").unwrap_err().message,
            "a container name must be specified for pod p, choose one of: [a b]"
        );
        assert_eq!(
            resolve_container(&multiple, "zz").unwrap_err().message,
            "container zz is not valid for pod p"
        );
    }

    #[test]
    fn encode_query_escapes_values() {
        let pairs = [("command", "sh"), ("command", "a b&c=ü"), ("tty", "1")];
        assert_eq!(
            encode_query(pairs.into_iter()),
            "command=sh&command=a+b%26c%3D%C3%BC&tty=1"
        );
    }
}
