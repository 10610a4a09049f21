//! Selects the credentials in image pull secrets that match an image (the kubelet's Docker
//! keyring).
//!
//! The rules are those of "Interpretation of config.json" in the Kubernetes documentation on
//! images: a registry name may contain globs, and all matching credentials are tried, longest name
//! first.

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use kontiki_model::Kind;
use kontiki_proto::cri::AuthConfig;
use serde_json::Value;

use super::reference::{self, DOCKER_HUB, DOCKER_HUB_LEGACY};
use crate::api::object_data::decode_data;

/// Returns a field of a JSON object. Go's decoder, which defines the format, ignores case.
pub(super) fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut fields = object.as_object()?.iter();
    object
        .get(name)
        .or_else(|| fields.find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value)))
}

/// Returns a Secret's credentials by registry, from `.dockerconfigjson` or from the legacy
/// `.dockercfg`, which has no `auths` wrapper.
pub(super) fn parse_docker_config(secret: &Value) -> Value {
    let entries = decode_data(Kind::Secret, secret);
    let read = |key: &str| {
        entries
            .get(key)
            .and_then(|bytes| serde_json::from_slice::<Value>(bytes).ok())
    };
    let config = read(".dockerconfigjson").and_then(|config| field(&config, "auths").cloned());
    config.or_else(|| read(".dockercfg")).unwrap_or_default()
}

/// Returns the credentials in `secrets` that match `image`, most specific first. Those for the same
/// registry name keep the order of their secrets.
pub(super) fn matching_credentials(secrets: &[Value], image: &str) -> Vec<AuthConfig> {
    let (image_registry, path) = reference::split_registry(image);
    // A key can name the image in its canonical form, or as the pod writes it.
    let names = [
        format!("{}/", reference::repository(image)),
        format!("{image_registry}/{path}"),
    ];
    let entries = secrets
        .iter()
        .flat_map(|auths| auths.as_object().into_iter().flatten());
    let mut matching: Vec<(usize, AuthConfig)> = entries
        .map(|(registry, auth)| (normalize_registry(registry), auth))
        .filter(|(registry, _)| names.iter().any(|name| matches_image(registry, name)))
        .flat_map(|(registry, entry)| parse_entry(entry).map(move |auth| (registry.len(), auth)))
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
/// matches within one DNS label. The path matches as a plain prefix.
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
    same_host && host_port == image_port && image_path.starts_with(&path)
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

/// Decodes `USERNAME:PASSWORD` from base64 that may have line breaks, and may lack its padding.
fn decode_auth(text: &str) -> Option<(String, String)> {
    let config = NO_PAD.with_decode_allow_trailing_bits(true);
    let text: String = text.split_ascii_whitespace().collect();
    let bytes = GeneralPurpose::new(&base64::alphabet::STANDARD, config)
        .decode(text.trim_end_matches('='))
        .ok()?;
    let (username, password) = std::str::from_utf8(&bytes).ok()?.split_once(':')?;
    Some((username.to_owned(), password.to_owned()))
}

/// Returns the credentials in an entry's `auth`, which the kubelet prefers, and then those in its
/// `username` and `password`.
fn parse_entry(entry: &Value) -> impl Iterator<Item = AuthConfig> {
    let text = move |name: &str| {
        field(entry, name)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let encoded = decode_auth(&text("auth"));
    let plain = Some((text("username"), text("password")))
        .filter(|(username, _)| encoded.is_none() || !username.is_empty());
    // The server address is left empty: the runtime would compare it with the registry that it
    // contacts, and the two have different forms.
    encoded
        .into_iter()
        .chain(plain)
        .map(move |(username, password)| AuthConfig {
            username,
            password,
            identity_token: text("identitytoken"),
            ..AuthConfig::default()
        })
}

/// Converts a registry key, which can be a URL, to `HOST/PATH` without the API version.
fn normalize_registry(key: &str) -> String {
    let key = key
        .trim_start_matches("https://")
        .trim_start_matches("http://");
    let (authority, path) = key.split_once('/').unwrap_or((key, ""));
    let host = match authority.rsplit('@').next().unwrap_or(authority) {
        DOCKER_HUB_LEGACY => DOCKER_HUB,
        host => host,
    };
    let path = path
        .split(['?', '#'])
        .next()
        .unwrap_or(path)
        .trim_start_matches('/');
    let path = match path.trim_end_matches('/').rsplit_once('/') {
        Some((prefix, "v1" | "v2")) => &path[..=prefix.len()],
        _ => path,
    };
    match path.split_once('/').unwrap_or((path, "")) {
        ("v1" | "v2", rest) => format!("{host}/{rest}"),
        _ => format!("{host}/{path}"),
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
            ("reg.io/teams/x", &["team", "reg"]),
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

    #[test]
    fn entries_are_read_in_every_form_that_go_accepts() {
        let entries = [
            json!({"auth": "dXM6\r\ncHc=\n"}),
            json!({"auth": "dXM6cHc"}),
            json!({"auth": "dXM6cHd="}),
            json!({"auth": "dXM6cHc=", "username": "other"}),
            json!({"Username": "us", "PASSWORD": "pw"}),
        ];
        let first = entries.map(|entry| {
            let auth = matching_credentials(&[json!({"reg.io": entry})], "reg.io/x").remove(0);
            format!("{}:{}", auth.username, auth.password)
        });
        assert_eq!(first, ["us:pw"; 5]);
        let config = base64::engine::general_purpose::STANDARD.encode(r#"{"Auths":{"a":{}}}"#);
        let secret = json!({"data": {".dockerconfigjson": config}});
        assert_eq!(parse_docker_config(&secret), json!({"a": {}}));
    }

    #[test]
    fn registry_keys_and_image_names_are_normalized() {
        let mut table = vec![
            ("https://reg.io/v2/team", "reg.io/team/x", true),
            ("https://me@reg.io/?a", "reg.io/x", true),
            ("reg.io/v2", "reg.io/x", true),
            ("reg.io/team/", "reg.io/team:1", true),
            ("reg.io/team/", "reg.io/teams", false),
            ("docker.io/library", "nginx", true),
            ("https://index.docker.io/v1/", "index.docker.io/a/b", true),
            ("[fd00::1]:5000", "[fd00::1]:5000/x", true),
            ("", "nginx", false),
        ];
        table.retain(|&(key, image, matches)| {
            matching_credentials(&[json!({key: user("u")})], image).len() != usize::from(matches)
        });
        assert_eq!(table, []);
    }
}
