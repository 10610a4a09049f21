//! Selects the credentials in image pull secrets that match an image (the kubelet's Docker
//! keyring).
//!
//! The rules are those of "Interpretation of config.json" in the Kubernetes documentation on
//! images: a registry name may contain globs, and all matching credentials are tried, longest name
//! first.

use base64::Engine as _;
use kontiki_control::Kind;
use kontiki_proto::cri::AuthConfig;
use serde_json::Value;

use super::reference::{self, DOCKER_HUB, DOCKER_HUB_LEGACY};
use crate::api::object_data::decode_data;

/// Returns a Secret's credentials by registry, from `.dockerconfigjson` or from the legacy
/// `.dockercfg`, which has no `auths` wrapper.
pub(super) fn parse_docker_config(secret: &Value) -> Value {
    let entries = decode_data(Kind::Secret, secret);
    let read = |key: &str| {
        entries
            .get(key)
            .and_then(|bytes| serde_json::from_slice::<Value>(bytes).ok())
    };
    let config =
        read(".dockerconfigjson").and_then(|mut config| config.get_mut("auths").map(Value::take));
    config.or_else(|| read(".dockercfg")).unwrap_or_default()
}

/// Returns the credentials in `secrets` that match `image`, most specific first. Those for the same
/// registry name keep the order of their secrets.
pub(super) fn matching_credentials(secrets: &[Value], image: &str) -> Vec<AuthConfig> {
    let (image_registry, path) = reference::split_registry(image);
    let image = format!("{image_registry}/{path}");
    let entries = secrets
        .iter()
        .flat_map(|auths| auths.as_object().into_iter().flatten());
    let mut matching: Vec<(usize, AuthConfig)> = entries
        .map(|(registry, auth)| (normalize_registry(registry), auth))
        .filter(|(registry, _)| matches_image(registry, &image))
        .map(|(s, a)| (s.len(), parse_auth(a)))
        .collect();
    matching.sort_by_key(|(length, _)| std::cmp::Reverse(*length));
    let mut credentials: Vec<AuthConfig> = Vec::new();
    for (_, auth) in matching {
        if !credentials.contains(&auth) {
            credentials.push(auth);
        }
    }
    credentials
}

/// Returns whether a registry name, with an optional path, matches an image. A `*` in the host
/// matches within one DNS label.
pub(super) fn matches_image(registry: &str, image: &str) -> bool {
    let split = |text: &str| {
        text.split_once('/')
            .map_or((text.to_owned(), String::new()), |(host, path)| {
                (host.to_owned(), path.to_owned())
            })
    };
    let (host, path) = split(registry);
    let (image_host, image_path) = split(image);
    let port = |host: &str| {
        host.split_once(':')
            .map_or((host.to_owned(), None), |(host, port)| {
                (host.to_owned(), Some(port.to_owned()))
            })
    };
    let (host, host_port) = port(&host);
    let (image_host, image_port) = port(&image_host);
    let parts: Vec<_> = host.split('.').collect();
    let image_parts: Vec<_> = image_host.split('.').collect();
    let same_host = parts.len() == image_parts.len()
        && parts
            .iter()
            .zip(image_parts)
            .all(|(glob, part)| glob_matches(glob, part));
    let is_path_boundary =
        |rest: &str| path.is_empty() || rest.is_empty() || rest.starts_with(['/', '@', ':']);
    same_host
        && host_port == image_port
        && image_path
            .strip_prefix(path.as_str())
            .is_some_and(is_path_boundary)
}

/// Matches a glob with `*` and `?`. Runs in O(glob × text) time, which matters because a pod's
/// author controls both inputs.
fn glob_matches(glob: &str, text: &str) -> bool {
    let glob = glob.as_bytes();
    let text = text.as_bytes();
    // `star` holds the position of the last `*` in the glob, and the position in the text up to
    // which it has matched.
    let mut g = 0;
    let mut t = 0;
    let mut star = None;
    while t < text.len() {
        match glob.get(g) {
            Some(b'*') => {
                star = Some((g, t));
                g += 1;
            }
            Some(c) if *c == b'?' || *c == text[t] => (g, t) = (g + 1, t + 1),
            _ => {
                let Some((star_index, text_index)) = star else {
                    return false;
                };
                star = Some((star_index, text_index + 1));
                (g, t) = (star_index + 1, text_index + 1);
            }
        }
    }
    glob[g..].iter().all(|c| *c == b'*')
}

fn parse_auth(auth: &Value) -> AuthConfig {
    let string_field = |field: &str| auth[field].as_str().unwrap_or_default().to_owned();
    let mut username = string_field("username");
    let mut password = string_field("password");
    if username.is_empty() {
        let decoded = base64::engine::general_purpose::STANDARD
            .decode(string_field("auth"))
            .ok()
            .and_then(|b| String::from_utf8(b).ok());
        if let Some((user, secret)) = decoded.as_deref().and_then(|d| d.split_once(':')) {
            (username, password) = (user.to_owned(), secret.to_owned());
        }
    }
    // The server address is left empty: the runtime would compare it with the registry that it
    // contacts, and the two have different forms.
    AuthConfig {
        username,
        password,
        identity_token: string_field("identitytoken"),
        ..AuthConfig::default()
    }
}

/// Converts a registry key to the form used in image names, without the scheme and the API version.
fn normalize_registry(registry: &str) -> &str {
    let registry = registry
        .trim_start_matches("https://")
        .trim_start_matches("http://")
        .trim_end_matches('/');
    let registry = registry
        .strip_suffix("/v1")
        .or_else(|| registry.strip_suffix("/v2"))
        .unwrap_or(registry);
    if registry == DOCKER_HUB_LEGACY {
        DOCKER_HUB
    } else {
        registry
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn user(name: &str) -> Value {
        json!({"username": name, "password": "p"})
    }

    #[test]
    fn credentials_match_by_registry_and_path() {
        let config = json!({
            "https://index.docker.io/v1/": user("hub"),
            "reg.io": user("reg"),
            "reg.io/team": user("team"),
            "10.0.0.1:5000": { "auth": "YTpiOmM=" },
            "*.azurecr.io": user("azure"),
            "*.dkr.ecr.*.amazonaws.com": user("ecr"),
        });
        let table: [(&str, &[&str]); 14] = [
            ("nginx", &["hub"]),
            ("bitnami/redis:7", &["hub"]),
            ("docker.io/library/nginx", &["hub"]),
            ("reg.io/x:1", &["reg"]),
            ("reg.io/team/x", &["team", "reg"]),
            ("reg.io/team:1", &["team", "reg"]),
            ("reg.io/teams/x", &["reg"]),
            ("reg.io.evil.example/x", &[]),
            ("reg.io:5000/x", &[]),
            ("10.0.0.1:5000/x", &["a"]),
            ("localhost/x", &[]),
            ("mine.azurecr.io/x", &["azure"]),
            ("a.b.azurecr.io/x", &[]),
            ("12.dkr.ecr.eu-west-1.amazonaws.com/x", &["ecr"]),
        ];
        let config = [config];
        for (image, expected) in table {
            let users: Vec<String> = matching_credentials(&config, image)
                .into_iter()
                .map(|c| c.username)
                .collect();
            assert_eq!(users, expected, "{image}");
        }
        assert_eq!(
            matching_credentials(&config, "10.0.0.1:5000/x")[0].password,
            "b:c"
        );
    }

    #[test]
    fn both_docker_config_formats_are_read() {
        let encoded =
            |value: Value| base64::engine::general_purpose::STANDARD.encode(value.to_string());
        let old = json!({"data": {".dockercfg": encoded(json!({"reg.io": user("old")}))}});
        let new = json!({
            "data": { ".dockerconfigjson": encoded(json!({ "auths": { "reg.io": user("new") } })) },
        });
        let users = |secrets: &[Value]| {
            matching_credentials(secrets, "reg.io/x")
                .into_iter()
                .map(|c| c.username)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            users(&[
                parse_docker_config(&old),
                parse_docker_config(&new),
                parse_docker_config(&old)
            ]),
            ["old", "new"],
            "duplicates are removed"
        );
        assert_eq!(
            users(&[parse_docker_config(&json!({"data": {"x": "eA=="}}))]),
            Vec::<String>::new()
        );
    }
}
