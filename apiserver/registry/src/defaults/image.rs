//! The default pull policy of an image reference, `[registry/]repository[:tag][@digest]`.

const MAX_REPOSITORY_BYTES: usize = 255;

/// Returns whether the reference is valid, and has the tag `latest` or neither a tag nor a digest.
pub(super) fn defaults_to_pull_always(image: &str) -> bool {
    let is_image_id = is_hex(image, 64);
    match image.split_once(":latest@") {
        Some((name, digest)) => is_name(name) && is_digest(digest),
        None => !is_image_id && is_name(image.strip_suffix(":latest").unwrap_or(image)),
    }
}

fn is_name(name: &str) -> bool {
    let repository = name
        .split_once('/')
        .filter(|(first, _)| is_registry(first))
        .map_or(name, |(_, rest)| rest);
    repository.len() <= MAX_REPOSITORY_BYTES && repository.split('/').all(is_component)
}

fn is_registry(address: &str) -> bool {
    let host = address
        .rsplit_once(':')
        .filter(|(_, port)| consists_of(port, |c| c.is_ascii_digit()))
        .map_or(address, |(host, _)| host);
    match host.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')) {
        Some(ip) => consists_of(ip, |c| c.is_ascii_hexdigit() || c == ':'),
        None => host.split('.').all(|label| {
            label.trim_matches('-') == label
                && consists_of(label, |c| c.is_ascii_alphanumeric() || c == '-')
        }),
    }
}

fn is_component(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |s: &str| matches!(s, "." | "_" | "__") || s.chars().all(|c| c == '-');
    text.starts_with(is_plain) && text.ends_with(is_plain) && text.split(is_plain).all(is_separator)
}

fn is_digest(digest: &str) -> bool {
    [("sha256:", 64), ("sha384:", 96), ("sha512:", 128)]
        .into_iter()
        .any(|(prefix, len)| digest.strip_prefix(prefix).is_some_and(|s| is_hex(s, len)))
}

fn is_hex(text: &str, len: usize) -> bool {
    text.len() == len && consists_of(text, |c| matches!(c, '0'..='9' | 'a'..='f'))
}

fn consists_of(text: &str, is_allowed: fn(char) -> bool) -> bool {
    !text.is_empty() && text.chars().all(is_allowed)
}
