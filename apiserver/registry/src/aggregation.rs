//! Aggregated APIs (kube-aggregator): `APIService` availability checks and merging into discovery
//! and OpenAPI documents.

use kontiki_tree::{Map, Value, json};

use crate::json::{int_at, list_at, str_at};

/// The reason and message of an `APIService`'s `Available=False` condition.
pub type Unavailable = (&'static str, String);

/// Checks that `service` has a ready endpoint for the port in `reference`, the `APIService`'s
/// Service reference.
///
/// `service` is `Null` if the Service does not exist. `slices` are its EndpointSlices.
pub fn check_service_endpoints(
    service: &Value,
    reference: &Value,
    slices: &[Value],
) -> Result<(), Unavailable> {
    let namespace = str_at(reference, &["namespace"]);
    let name = str_at(reference, &["name"]);
    let service_label = format!("service/{name} in {namespace:?}");
    if service.is_null() {
        return Err(("ServiceNotFound", format!("{service_label} is not present")));
    }
    if service["spec"]["type"] == "ExternalName" {
        return Ok(());
    }
    let port_number = int_at(reference, &["port"]).unwrap_or(443);
    let Some(port) = list_at(service, &["spec", "ports"])
        .iter()
        .find(|port| port["port"] == port_number)
    else {
        return Err((
            "ServicePortError",
            format!("{service_label} is not listening on port {port_number}"),
        ));
    };
    if slices.is_empty() {
        return Err((
            "EndpointsNotFound",
            format!("cannot find endpointslices for {service_label}"),
        ));
    }
    let port = str_at(port, &["name"]);
    let has_ready_endpoint = |slice: &Value| {
        list_at(slice, &["endpoints"])
            .iter()
            .any(|endpoint| endpoint["conditions"]["ready"] != false)
            && list_at(slice, &["ports"])
                .iter()
                .any(|p| str_at(p, &["name"]) == port && p["port"].is_number())
    };
    if slices.iter().any(has_ready_endpoint) {
        return Ok(());
    }
    Err((
        "MissingEndpoints",
        format!("endpointslices for {service_label} have no addresses with port name {port:?}"),
    ))
}

/// Builds the `Available` condition of an `APIService`.
pub fn available_condition(availability: &Result<(), Unavailable>) -> Value {
    match availability {
        Ok(()) => {
            json!({
                "type": "Available",
                "status": "True",
                "reason": "Passed",
                "message": "all checks passed",
            })
        }
        Err((reason, message)) => {
            json!({"type": "Available", "status": "False", "reason": reason, "message": message})
        }
    }
}

/// Discovery information for one group version that an extension API server serves.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RemoteApi {
    pub group: String,
    pub version: String,
    /// Priority of the group among the aggregated groups. Higher values are listed first.
    pub group_priority: i64,
    /// Priority of the version within its group. Higher values are listed first.
    pub version_priority: i64,
    /// Whether the extension API server currently responds.
    pub is_available: bool,
    /// The `resources` of the `APIResourceList` that the extension API server returned.
    pub resources: Vec<Value>,
}

/// Sorts the APIs in discovery order: by group priority and name, then by version priority and
/// name.
pub fn sort_by_priority(remotes: &mut [RemoteApi]) {
    remotes.sort_by(|a, b| {
        let key = |r: &RemoteApi| {
            (
                -r.group_priority,
                r.group.clone(),
                -r.version_priority,
                r.version.clone(),
            )
        };
        key(a).cmp(&key(b))
    });
}

/// Returns the `versions` list of `group`, after appending the result of `new_group` to `groups` if
/// the group is missing.
fn ensure_group_versions<'v>(
    groups: &'v mut Vec<Value>,
    name_of: impl Fn(&Value) -> &str,
    group: &str,
    new_group: impl FnOnce() -> Value,
) -> Option<&'v mut Vec<Value>> {
    let index = match groups
        .iter()
        .position(|existing| name_of(existing) == group)
    {
        Some(index) => index,
        None => {
            groups.push(new_group());
            groups.len() - 1
        }
    };
    groups[index]["versions"].as_array_mut()
}

/// Adds the APIs to an `APIGroupList`.
pub fn add_to_groups(list: &mut Value, remotes: &[RemoteApi]) {
    let Some(groups) = list["groups"].as_array_mut() else {
        return;
    };
    for RemoteApi { group, version, .. } in remotes {
        let entry = json!({"groupVersion": format!("{group}/{version}"), "version": version});
        let new_group = || json!({"name": group, "versions": [], "preferredVersion": entry});
        if let Some(versions) = ensure_group_versions(
            groups,
            |existing| str_at(existing, &["name"]),
            group,
            new_group,
        ) {
            versions.push(entry.clone());
        }
    }
}

/// Builds the response to `GET /apis/{group}`: the local `APIGroup`, if there is one, plus the
/// group's aggregated versions.
pub fn api_group(local_group: Option<Value>, remotes: &[RemoteApi], group: &str) -> Option<Value> {
    let mut list = json!({"groups": local_group.into_iter().collect::<Vec<_>>()});
    let group_remotes: Vec<RemoteApi> = remotes
        .iter()
        .filter(|remote| remote.group == group)
        .cloned()
        .collect();
    add_to_groups(&mut list, &group_remotes);
    let mut document = list["groups"].get_mut(0)?.take();
    document["kind"] = json!("APIGroup");
    document["apiVersion"] = json!("v1");
    Some(document)
}

/// Adds the APIs to an `APIGroupDiscoveryList`. Unavailable APIs are listed as `Stale`, so that
/// clients can see that discovery is incomplete.
pub fn add_to_discovery(list: &mut Value, remotes: &[RemoteApi]) {
    let Some(groups) = list["items"].as_array_mut() else {
        return;
    };
    for remote in remotes {
        let freshness = if remote.is_available {
            "Current"
        } else {
            "Stale"
        };
        let entry = json!({
            "version": remote.version,
            "freshness": freshness,
            "resources": to_aggregated_resources(remote),
        });
        let new_group = || {
            json!({
                "metadata": { "name": remote.group, "creationTimestamp": null },
                "versions": [],
            })
        };
        if let Some(versions) = ensure_group_versions(
            groups,
            |existing| str_at(existing, &["metadata", "name"]),
            &remote.group,
            new_group,
        ) {
            versions.push(entry);
        }
    }
}

/// Converts the resources of a legacy `APIResourceList` to the aggregated discovery format.
fn to_aggregated_resources(remote: &RemoteApi) -> Vec<Value> {
    let response_kind = |resource: &Value| {
        let field_or = |field: &str, fallback: &str| {
            Some(str_at(resource, &[field]))
                .filter(|text| !text.is_empty())
                .unwrap_or(fallback)
                .to_owned()
        };
        json!({
            "group": field_or("group", &remote.group),
            "version": field_or("version", &remote.version),
            "kind": resource["kind"],
        })
    };
    let mut entries: Vec<Value> = Vec::new();
    for resource in remote
        .resources
        .iter()
        .filter(|resource| !str_at(resource, &["name"]).contains('/'))
    {
        let mut entry = json!({
            "resource": resource["name"],
            "responseKind": response_kind(resource),
            "scope": if resource["namespaced"] == true { "Namespaced" } else { "Cluster" },
            "singularResource": resource["singularName"],
            "verbs": resource["verbs"],
        });
        for field in ["shortNames", "categories"]
            .into_iter()
            .filter(|field| resource[*field].is_array())
        {
            entry[field] = resource[field].clone();
        }
        entries.push(entry);
    }
    for resource in &remote.resources {
        let Some((parent, sub)) = str_at(resource, &["name"]).split_once('/') else {
            continue;
        };
        let Some(parent) = entries
            .iter_mut()
            .find(|existing| existing["resource"] == parent)
            .and_then(Value::as_object_mut)
        else {
            continue;
        };
        let subresources = parent.entry("subresources").or_insert_with(|| json!([]));
        if let Some(subresources) = subresources.as_array_mut() {
            subresources.push(json!({
                "subresource": sub,
                "responseKind": response_kind(resource),
                "verbs": resource["verbs"],
            }));
        }
    }
    entries
}

/// Adds the document URLs of the available APIs to the OpenAPI v3 index.
pub fn add_to_openapi(index: &mut Value, remotes: &[RemoteApi]) {
    let mut remote_paths = Map::new();
    for RemoteApi { group, version, .. } in remotes.iter().filter(|remote| remote.is_available) {
        remote_paths.insert(
            format!("apis/{group}/{version}").into(),
            json!({"serverRelativeURL": format!("/openapi/v3/apis/{group}/{version}")}),
        );
    }
    if let Some(paths) = index["paths"].as_object_mut() {
        paths.extend(remote_paths);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn availability_requires_a_ready_endpoint_on_the_service_port() {
        let reference = json!({"namespace": "h1", "name": "s"});
        let service = |port: i64| json!({"spec": {"ports": [{"name": "api", "port": port}]}});
        let slice = |ready: bool, port: &str| {
            json!({
                "endpoints": [{ "conditions": { "ready": ready } }],
                "ports": [{ "name": port, "port": 8443 }],
            })
        };
        let reason = |service: &Value, slices: &[Value]| {
            check_service_endpoints(service, &reference, slices)
                .err()
                .map(|(reason, _)| reason)
        };
        assert_eq!(
            check_service_endpoints(&Value::Null, &reference, &[])
                .unwrap_err()
                .1,
            "service/s in \"h1\" is not present"
        );
        assert_eq!(reason(&service(80), &[]), Some("ServicePortError"));
        assert_eq!(reason(&service(443), &[]), Some("EndpointsNotFound"));
        assert_eq!(
            reason(&service(443), &[slice(false, "api"), slice(true, "other")]),
            Some("MissingEndpoints")
        );
        assert_eq!(reason(&service(443), &[slice(true, "api")]), None);
    }

    fn remote_api(group: &str, version: &str, priority: i64) -> RemoteApi {
        let resource = json!({
            "name": "nodes",
            "singularName": "node",
            "namespaced": false,
            "kind": "NodeMetrics",
            "verbs": ["get"],
        });
        let sub = json!({"name": "nodes/log", "kind": "Log", "group": "x.io", "verbs": ["get"]});
        RemoteApi {
            group: group.into(),
            version: version.into(),
            group_priority: priority,
            resources: vec![resource, sub],
            ..RemoteApi::default()
        }
    }

    #[test]
    fn discovery_includes_aggregated_apis() {
        let mut remotes = [
            remote_api("b.io", "v1", 1),
            remote_api("a.io", "v1", 1),
            remote_api("metrics.k8s.io", "v1", 100),
        ];
        remotes[1].is_available = true;
        sort_by_priority(&mut remotes);
        assert_eq!(
            remotes.each_ref().map(|r| r.group.as_str()),
            ["metrics.k8s.io", "a.io", "b.io"]
        );

        let mut list = json!({"groups": [{"name": "b.io", "versions": [{"version": "v0"}]}]});
        add_to_groups(&mut list, &remotes);
        assert_eq!(list["groups"].as_array().map(Vec::len), Some(3));
        assert_eq!(
            (
                &list["groups"][0]["versions"][1]["groupVersion"],
                &list["groups"][1]["preferredVersion"]["version"]
            ),
            (&json!("b.io/v1"), &json!("v1"))
        );

        let mut list = json!({"items": []});
        add_to_discovery(&mut list, &remotes);
        let freshness: Vec<&Value> = (0..3)
            .map(|i| &list["items"][i]["versions"][0]["freshness"])
            .collect();
        assert_eq!(freshness, ["Stale", "Current", "Stale"]);
        let entry = &list["items"][0]["versions"][0]["resources"][0];
        assert_eq!(
            entry["responseKind"],
            json!({"group": "metrics.k8s.io", "version": "v1", "kind": "NodeMetrics"})
        );
        assert_eq!(
            (
                &entry["scope"],
                &entry["subresources"][0]["responseKind"]["group"]
            ),
            (&json!("Cluster"), &json!("x.io"))
        );

        let mut index = json!({"paths": {"api/v1": {}}});
        add_to_openapi(&mut index, &remotes);
        assert_eq!(index["paths"].as_object().map(Map::len), Some(2));
    }
}
