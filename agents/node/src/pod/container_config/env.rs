//! Builds a container's environment variables from literal values, ConfigMaps, Secrets, the
//! downward API and the Services in its namespace.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, EnvVar, Pod};
use kontiki_base::object::ObjectKey;
use kontiki_client::error::ApiError;
use kontiki_model::Kind;
use serde_json::Value;

use super::env_file;
use super::error::ContainerConfigError;
use crate::api::object_cache::ObjectCache;
use crate::api::object_data::decode_data;
use crate::host::paths::RootDir;
use crate::pod_spec::downward_api::{DownwardApiContext, field_value, resource_value};
use crate::pod_spec::expansion::expand;
use crate::pod_spec::{is_static_pod_uid, spec};

/// Returns a container's environment variables in the order of their definition. A later definition
/// overrides an earlier one of the same name.
///
/// # Errors
/// Fails if a required object or key is missing, or cannot be fetched.
pub async fn build_env_vars(
    pod: &Pod,
    container: &Container,
    downward: &DownwardApiContext,
    objects: &ObjectCache,
    root_dir: &RootDir,
) -> Result<Vec<(String, String)>, ContainerConfigError> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut vars = if pod.metadata.uid.as_deref().is_some_and(is_static_pod_uid) {
        // The servers may depend on a static pod to start, so it must not wait for Services.
        tokio::select! {
            result = service_env_vars(pod, namespace, objects) => result.unwrap_or_else(|error| {
                tracing::info!(
                    pod = pod.metadata.name,
                    %error,
                    "cannot read Services; starting the static pod without Service variables"
                );
                BTreeMap::new()
            }),
            () = objects.wait_attempt_timeout() => BTreeMap::new(),
        }
    } else {
        service_env_vars(pod, namespace, objects).await?
    };
    let mut order: Vec<String> = vars.keys().cloned().collect();
    let mut set = |vars: &mut BTreeMap<String, String>, name: String, value: String| {
        if vars.insert(name.clone(), value).is_none() {
            order.push(name);
        }
    };
    for source in container.env_from.iter().flatten() {
        let prefix = source.prefix.as_deref().unwrap_or_default();
        let (kind, name, optional) = match (&source.config_map_ref, &source.secret_ref) {
            (Some(r), _) => (Kind::ConfigMap, r.name.clone(), r.optional),
            (None, Some(r)) => (Kind::Secret, r.name.clone(), r.optional),
            (None, None) => continue,
        };
        let Some(object) = get_source_object(objects, kind, namespace, &name, optional).await?
        else {
            continue;
        };
        for (name, value) in prefixed_vars(prefix, kind, &object) {
            set(&mut vars, name, value);
        }
    }
    for var in container.env.iter().flatten() {
        let value = match (&var.value, &var.value_from) {
            (Some(text), from) if !text.is_empty() || from.is_none() => Some(expand(text, &vars)),
            (_, Some(source)) => match &source.file_key_ref {
                Some(selector) => env_file::resolve(pod, selector, root_dir).await?,
                None => resolve_value_from(pod, container, var, downward, objects).await?,
            },
            (_, None) => Some(String::new()),
        };
        if let Some(value) = value {
            set(&mut vars, var.name.clone(), value);
        }
    }
    Ok(order
        .into_iter()
        .filter_map(|name| vars.remove(&name).map(|value| (name, value)))
        .collect())
}

/// Converts an object's data to variables for `envFrom`. Every key is accepted, even one that is
/// not a valid shell variable name. `binaryData` and values that are not UTF-8 are skipped.
fn prefixed_vars(
    prefix: &str,
    kind: Kind,
    object: &Value,
) -> impl Iterator<Item = (String, String)> {
    let mut entries = decode_data(kind, object);
    entries.retain(|key, _| object["data"].get(key).is_some());
    entries.into_iter().filter_map(move |(key, value)| {
        Some((format!("{prefix}{key}"), String::from_utf8(value).ok()?))
    })
}

async fn get_source_object(
    objects: &ObjectCache,
    kind: Kind,
    namespace: &str,
    name: &str,
    optional: Option<bool>,
) -> Result<Option<std::sync::Arc<Value>>, ContainerConfigError> {
    let object = objects
        .get(kind, &ObjectKey::new(namespace, name))
        .await
        .map_err(|e| ContainerConfigError(e.to_string()))?;
    if object.is_none() && optional != Some(true) {
        return Err(ContainerConfigError(format!(
            "{} {name:?} not found",
            kind_name(kind)
        )));
    }
    Ok(object)
}

fn kind_name(kind: Kind) -> &'static str {
    if kind == Kind::Secret {
        "secret"
    } else {
        "configmap"
    }
}

async fn resolve_value_from(
    pod: &Pod,
    c: &Container,
    var: &EnvVar,
    downward: &DownwardApiContext,
    objects: &ObjectCache,
) -> Result<Option<String>, ContainerConfigError> {
    let Some(source) = &var.value_from else {
        return Ok(None);
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let key_ref = match (&source.config_map_key_ref, &source.secret_key_ref) {
        (Some(r), _) => Some((Kind::ConfigMap, r.name.clone(), r.key.clone(), r.optional)),
        (None, Some(r)) => Some((Kind::Secret, r.name.clone(), r.key.clone(), r.optional)),
        (None, None) => None,
    };
    if let Some((kind, name, key, optional)) = key_ref {
        let Some(object) = get_source_object(objects, kind, namespace, &name, optional).await?
        else {
            return Ok(None);
        };
        let value = decode_data(kind, &object).remove(&key);
        if value.is_none() && optional != Some(true) {
            return Err(ContainerConfigError(format!(
                "couldn't find key {key} in {} {namespace}/{name}",
                kind_name(kind)
            )));
        }
        return Ok(value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()));
    }
    if let Some(field) = &source.field_ref {
        return field_value(pod, &field.field_path, downward)
            .map(Some)
            .ok_or_else(|| {
                ContainerConfigError(format!("unsupported fieldPath: {}", field.field_path))
            });
    }
    if let Some(r) = &source.resource_field_ref {
        let target = r
            .container_name
            .as_deref()
            .and_then(|name| crate::pod_spec::find_container(pod, name))
            .unwrap_or(c);
        let divisor = r.divisor.as_ref().map_or("", |d| d.0.as_str());
        return resource_value(pod, target, &r.resource, divisor, downward)
            .map(Some)
            .ok_or_else(|| ContainerConfigError(format!("unsupported resource: {}", r.resource)));
    }
    Err(ContainerConfigError(format!(
        "unsupported valueFrom source in environment variable {}",
        var.name
    )))
}

/// Returns `NAME_SERVICE_HOST` and the related variables for the Services in the namespace and for
/// the `kubernetes` Service. Uses cached Services while the API is unreachable.
async fn service_env_vars(
    pod: &Pod,
    namespace: &str,
    objects: &ObjectCache,
) -> Result<BTreeMap<String, String>, ContainerConfigError> {
    let to_config_error = |error: ApiError| {
        ContainerConfigError(format!(
            "cannot read Services for the container's environment: {error}"
        ))
    };
    let mut vars = BTreeMap::new();
    if let Some(service) = objects
        .kubernetes_service()
        .await
        .map_err(to_config_error)?
    {
        add_service_vars(&service, &mut vars);
    }
    if spec(pod).enable_service_links != Some(false) {
        let services = objects.services(namespace).await.map_err(to_config_error)?;
        services
            .as_array()
            .into_iter()
            .flatten()
            .for_each(|service| add_service_vars(service, &mut vars));
    }
    Ok(vars)
}

fn add_service_vars(service: &Value, vars: &mut BTreeMap<String, String>) {
    let ip = service["spec"]["clusterIP"].as_str().unwrap_or_default();
    let Some(name) = service["metadata"]["name"]
        .as_str()
        .filter(|_| !matches!(ip, "" | "None"))
    else {
        return;
    };
    let name = name.to_uppercase().replace('-', "_");
    let ports = service["spec"]["ports"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    vars.insert(format!("{name}_SERVICE_HOST"), ip.to_owned());
    for (i, port) in ports.iter().enumerate() {
        let number = port["port"].as_u64().unwrap_or(0);
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        let lower = protocol.to_lowercase();
        let prefix = format!("{name}_PORT_{number}_{protocol}");
        let url = if ip.contains(':') {
            format!("{lower}://[{ip}]:{number}")
        } else {
            format!("{lower}://{ip}:{number}")
        };
        if i == 0 {
            vars.insert(format!("{name}_SERVICE_PORT"), number.to_string());
            vars.insert(format!("{name}_PORT"), url.clone());
        }
        if let Some(port_name) = port["name"].as_str().filter(|n| !n.is_empty()) {
            vars.insert(
                format!(
                    "{name}_SERVICE_PORT_{}",
                    port_name.to_uppercase().replace('-', "_")
                ),
                number.to_string(),
            );
        }
        vars.insert(prefix.clone(), url);
        vars.insert(format!("{prefix}_PROTO"), lower);
        vars.insert(format!("{prefix}_PORT"), number.to_string());
        vars.insert(format!("{prefix}_ADDR"), ip.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_from_accepts_every_key() {
        let object =
            serde_json::json!({"data": {"data-1": "a", "x.y": "b"}, "binaryData": {"raw": "/w=="}});
        let vars: Vec<_> = prefixed_vars("p-", Kind::ConfigMap, &object).collect();
        assert_eq!(
            vars,
            [
                ("p-data-1".to_owned(), "a".to_owned()),
                ("p-x.y".to_owned(), "b".to_owned())
            ],
            "values that are not UTF-8 are skipped"
        );
    }

    #[test]
    fn services_become_variables() {
        let service = serde_json::json!({
            "metadata":{ "name":"my-db" },
            "spec":{ "clusterIP":"10.0.0.9","ports":[{ "port":5432,"name":"sql" }] },
        });
        let mut vars = BTreeMap::new();
        add_service_vars(&service, &mut vars);
        assert_eq!(vars["MY_DB_SERVICE_HOST"], "10.0.0.9");
        assert_eq!(vars["MY_DB_PORT"], "tcp://10.0.0.9:5432");
        assert_eq!(vars["MY_DB_SERVICE_PORT_SQL"], "5432");
        let headless = serde_json::json!({
            "metadata":{ "name":"h" },
            "spec":{ "clusterIP":"None","ports":[{ "port":1 }] },
        });
        let before = vars.len();
        add_service_vars(&headless, &mut vars);
        assert_eq!(vars.len(), before);
    }

    #[tokio::test]
    async fn only_static_pods_start_when_services_cannot_be_listed() {
        let server = crate::testing::FakeServer::new("");
        server.state().refuses_lists = true;
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let endpoints = vec![url];
        let api = kontiki_client::ApiConfig {
            endpoints,
            ca_pem: Vec::new(),
            cert_pem: Vec::new(),
            key_pem: Vec::new(),
            transport: None,
        };
        let env = std::sync::Arc::new(kontiki_proto::env::SystemEnv::new());
        let objects = ObjectCache::new(
            kontiki_client::api::Client::new(&api, env.clone()).unwrap(),
            env,
        );
        for (uid, starts) in [("u".to_owned(), false), ("0".repeat(32), true)] {
            let pod: Pod = serde_json::from_value(
                serde_json::json!({"metadata": {"namespace": "d", "uid": uid}}),
            )
            .unwrap();
            let result = build_env_vars(
                &pod,
                &Container::default(),
                &DownwardApiContext::default(),
                &objects,
                &RootDir::new(None, "/nonexistent".as_ref()),
            )
            .await;
            assert_eq!(result.is_ok(), starts, "{result:?}");
        }
    }

    #[test]
    fn urls_of_ipv6_services_have_brackets() {
        let service = serde_json::json!({
            "metadata": {"name": "db"},
            "spec": {"clusterIP": "fd00::5", "ports": [{"port": 80}]},
        });
        let mut vars = BTreeMap::new();
        add_service_vars(&service, &mut vars);
        assert_eq!(
            ["DB_PORT", "DB_PORT_80_TCP", "DB_SERVICE_HOST"].map(|name| vars[name].as_str()),
            ["tcp://[fd00::5]:80", "tcp://[fd00::5]:80", "fd00::5"]
        );
    }

    #[test]
    fn env_from_ignores_binary_data() {
        // A variable with this NUL byte would keep the container from starting.
        let object = serde_json::json!({"binaryData": {"raw": "AA=="}});
        assert_eq!(prefixed_vars("", Kind::ConfigMap, &object).count(), 0);
    }
}
