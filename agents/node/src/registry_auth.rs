//! Which of a pull secret's credentials are for an image.
//!
//! The rules are those of "Interpretation of config.json" in Kubernetes' documentation of images: a server's name may have globs, and all
//! credentials that fit are tried, those of the longest name first.

use base64::Engine as _;
use kontiki_control::Kind;
use kontiki_proto::cri::AuthConfig;
use serde_json::Value;

use super::env::entries;

/// The name under which clients log in to Docker Hub, and the one in images' names.
const HUB: [&str; 2] = ["index.docker.io", "docker.io"];

/// The credentials of a secret, by server: `.dockerconfigjson`, or the older `.dockercfg`, which has the servers at its top.
pub(super) fn servers_of(secret: &Value) -> Value {
    let entries = entries(Kind::Secret, secret);
    let read = |key: &str| entries.get(key).and_then(|bytes| serde_json::from_slice::<Value>(bytes).ok());
    let config = read(".dockerconfigjson").and_then(|mut config| config.get_mut("auths").map(Value::take));
    config.or_else(|| read(".dockercfg")).unwrap_or_default()
}

/// All credentials for an image among those of several secrets, the best first. Those of one name stay in the order of their secrets.
pub(super) fn credentials(secrets: &[Value], image: &str) -> Vec<AuthConfig> {
    let first = image.split('/').next().unwrap_or_default();
    let named = image.contains('/') && (first.contains(['.', ':']) || first == "localhost");
    let image = if named { image.to_owned() } else { format!("{}/{image}", HUB[1]) };
    let all = secrets.iter().flat_map(|auths| auths.as_object().into_iter().flatten());
    let mut fitting: Vec<(usize, AuthConfig)> = all
        .map(|(server, auth)| (place(server), auth))
        .filter(|(server, _)| fits(server, &image))
        .map(|(s, a)| (s.len(), read(a)))
        .collect();
    fitting.sort_by_key(|(length, _)| std::cmp::Reverse(*length));
    let mut credentials: Vec<AuthConfig> = Vec::new();
    for (_, auth) in fitting {
        if !credentials.contains(&auth) {
            credentials.push(auth);
        }
    }
    credentials
}

/// Whether a server's name, with a path or without, stands for an image. In a host name a `*` stands for anything within one part of it.
fn fits(server: &str, image: &str) -> bool {
    let split =
        |text: &str| text.split_once('/').map_or((text.to_owned(), String::new()), |(host, path)| (host.to_owned(), path.to_owned()));
    let ((host, path), (image_host, image_path)) = (split(server), split(image));
    let port = |host: &str| host.split_once(':').map_or((host.to_owned(), None), |(host, port)| (host.to_owned(), Some(port.to_owned())));
    let ((host, host_port), (image_host, image_port)) = (port(&host), port(&image_host));
    let (parts, image_parts): (Vec<_>, Vec<_>) = (host.split('.').collect(), image_host.split('.').collect());
    let same_host = parts.len() == image_parts.len() && parts.iter().zip(image_parts).all(|(glob, part)| glob_fits(glob, part));
    let below = |rest: &str| path.is_empty() || rest.is_empty() || rest.starts_with(['/', '@', ':']);
    same_host && host_port == image_port && image_path.strip_prefix(path.as_str()).is_some_and(below)
}

/// A glob with `*` and `?`. Takes no more steps than the two are long, multiplied: a pod's author writes the one and the other.
fn glob_fits(glob: &str, text: &str) -> bool {
    let (glob, text) = (glob.as_bytes(), text.as_bytes());
    // After the latest star: where it stands, and how much it has taken.
    let (mut g, mut t, mut star) = (0, 0, None);
    while t < text.len() {
        match glob.get(g) {
            Some(b'*') => {
                star = Some((g, t));
                g += 1;
            }
            Some(c) if *c == b'?' || *c == text[t] => (g, t) = (g + 1, t + 1),
            _ => {
                let Some((at, taken)) = star else { return false };
                star = Some((at, taken + 1));
                (g, t) = (at + 1, taken + 1);
            }
        }
    }
    glob[g..].iter().all(|c| *c == b'*')
}

fn read(auth: &Value) -> AuthConfig {
    let word = |field: &str| auth[field].as_str().unwrap_or_default().to_owned();
    let (mut username, mut password) = (word("username"), word("password"));
    if username.is_empty() {
        let decoded = base64::engine::general_purpose::STANDARD.decode(word("auth")).ok().and_then(|b| String::from_utf8(b).ok());
        if let Some((user, secret)) = decoded.as_deref().and_then(|d| d.split_once(':')) {
            (username, password) = (user.to_owned(), secret.to_owned());
        }
    }
    // Without the server's address: the runtime would compare it with that which it asks, and the two have different forms.
    AuthConfig { username, password, identity_token: word("identitytoken"), ..AuthConfig::default() }
}

/// A server as it stands in an image's name: without scheme and version of the protocol.
fn place(server: &str) -> &str {
    let server = server.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    let server = server.strip_suffix("/v1").or_else(|| server.strip_suffix("/v2")).unwrap_or(server);
    if server == HUB[0] { HUB[1] } else { server }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn user(name: &str) -> Value {
        json!({"username": name, "password": "p"})
    }

    #[test]
    fn the_image_names_its_registry() {
        let config = json!({
            "https://index.docker.io/v1/": user("hub"), "reg.io": user("reg"), "reg.io/team": user("team"), "10.0.0.1:5000": {"auth": "YTpiOmM="},
            "*.azurecr.io": user("azure"), "*.dkr.ecr.*.amazonaws.com": user("ecr"),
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
            let users: Vec<String> = credentials(&config, image).into_iter().map(|c| c.username).collect();
            assert_eq!(users, expected, "{image}");
        }
        assert_eq!(credentials(&config, "10.0.0.1:5000/x")[0].password, "b:c");
    }

    #[test]
    fn all_secrets_count_in_both_forms() {
        let encoded = |value: Value| base64::engine::general_purpose::STANDARD.encode(value.to_string());
        let old = json!({"data": {".dockercfg": encoded(json!({"reg.io": user("old")}))}});
        let new = json!({"data": {".dockerconfigjson": encoded(json!({"auths": {"reg.io": user("new")}}))}});
        let users = |secrets: &[Value]| credentials(secrets, "reg.io/x").into_iter().map(|c| c.username).collect::<Vec<_>>();
        assert_eq!(users(&[servers_of(&old), servers_of(&new), servers_of(&old)]), ["old", "new"], "each once");
        assert_eq!(users(&[servers_of(&json!({"data": {"x": "eA=="}}))]), Vec::<String>::new());
    }
}
