//! Image references, which have the form `[registry/]repository[:tag][@digest]`.

/// The registry of a reference that names none.
pub(super) const DOCKER_HUB: &str = "docker.io";
/// Docker Hub's host as `docker login` writes it.
pub(super) const DOCKER_HUB_LEGACY: &str = "index.docker.io";
const DEFAULT_TAG: &str = "latest";

/// Returns whether the first component of a name is a registry, and not part of the repository.
fn is_registry(component: &str) -> bool {
    component.contains(['.', ':']) || component == "localhost"
}

/// Splits a name into its registry, which defaults to Docker Hub, and the rest.
pub(super) fn split_registry(name: &str) -> (&str, &str) {
    name.split_once('/')
        .filter(|(first, _)| is_registry(first))
        .unwrap_or((DOCKER_HUB, name))
}

fn split_digest(image: &str) -> (&str, Option<&str>) {
    image
        .split_once('@')
        .map_or((image, None), |(name, digest)| (name, Some(digest)))
}

/// Splits the tag from a name without a digest. A colon before the last slash precedes a port.
fn split_tag(name: &str) -> (&str, &str) {
    name.rsplit_once(':')
        .filter(|(_, tag)| !tag.contains('/'))
        .unwrap_or((name, DEFAULT_TAG))
}

/// Returns the repository with its registry, such as `docker.io/library/nginx` for `nginx:1`.
pub(super) fn repository(image: &str) -> String {
    let (tagged, _digest) = split_digest(image);
    let (name, _tag) = split_tag(tagged);
    match split_registry(name) {
        (DOCKER_HUB | DOCKER_HUB_LEGACY, path) if path.contains('/') => {
            format!("{DOCKER_HUB}/{path}")
        }
        (DOCKER_HUB | DOCKER_HUB_LEGACY, path) => format!("{DOCKER_HUB}/library/{path}"),
        (registry, path) => format!("{registry}/{path}"),
    }
}

/// Returns the full reference under which the runtime stores an image. A digest replaces the tag.
pub(super) fn normalize(image: &str) -> String {
    let repository = repository(image);
    match split_digest(image) {
        (_, Some(digest)) => format!("{repository}@{digest}"),
        (tagged, None) => format!("{repository}:{}", split_tag(tagged).1),
    }
}

/// Returns the API's default pull policy: `Always` for an image without a tag or tagged `latest`.
pub(super) fn default_pull_policy(image: &str) -> &'static str {
    let last_component = image.rsplit('/').next().unwrap_or(image);
    let (name, digest) = split_digest(last_component);
    let tag = name.split_once(':').map_or(DEFAULT_TAG, |(_, tag)| tag);
    if digest.is_none() && tag == DEFAULT_TAG {
        "Always"
    } else {
        "IfNotPresent"
    }
}

/// Returns whether `image` is well-formed. The runtime validates the registry and the digest.
pub(super) fn is_valid(image: &str) -> bool {
    let is_component = |part: &str| {
        !part.is_empty()
            && part
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    let (name, _digest) = split_digest(image);
    // A repository is lower-case, so a first component with upper-case letters can only be a host.
    let path = name
        .split_once('/')
        .filter(|(first, _)| is_registry(first) || first.contains(char::is_uppercase))
        .map_or(name, |(_, path)| path);
    let (repository, tag) = path.split_once(':').unwrap_or((path, DEFAULT_TAG));
    let is_image_id = image.len() == 64 && image.bytes().all(|b| b.is_ascii_hexdigit());
    !is_image_id
        && !image.contains(char::is_whitespace)
        && is_component(tag)
        && repository.split('/').all(is_component)
        && !repository.contains(char::is_uppercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policy_follows_the_tag() {
        let table = [
            ("x", "Always"),
            ("x:latest", "Always"),
            ("x:1", "IfNotPresent"),
            ("h:5000/x", "Always"),
            ("h:5000/x:1", "IfNotPresent"),
            ("x@sha256:0", "IfNotPresent"),
        ];
        for (image, policy) in table {
            assert_eq!(default_pull_policy(image), policy, "{image}");
        }
    }

    #[test]
    fn malformed_image_references_are_recognized() {
        for good in [
            "nginx",
            "library/nginx:V1.2_3-a",
            "Host:5000/a/b@sha256:00",
            "[::1]:5000/a:1",
            "localhost/a",
            "sha256:00",
        ] {
            assert!(is_valid(good), "{good}");
        }
        for bad in [
            "",
            "Nginx",
            "a:::x",
            "a:",
            "a b",
            "a//b",
            "https://example.com/a",
            "example.com/${IMAGE}",
        ] {
            assert!(!is_valid(bad), "{bad}");
        }
    }

    #[test]
    fn image_names_are_normalized_as_the_runtime_does() {
        let table = [
            ("nginx", "docker.io/library/nginx:latest"),
            ("index.docker.io/team/app:1", "docker.io/team/app:1"),
            ("localhost:5000/app", "localhost:5000/app:latest"),
            ("example.com/app:1@sha256:ab", "example.com/app@sha256:ab"),
        ];
        for (name, normalized) in table {
            assert_eq!(normalize(name), normalized);
        }
    }

    #[test]
    fn image_id_is_not_a_valid_name() {
        assert!(!is_valid(&"a1".repeat(32)));
        assert!(is_valid(&"z1".repeat(32)));
    }
}
