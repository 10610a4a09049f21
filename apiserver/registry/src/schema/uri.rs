//! The `uri` format, which is also CEL's `isURL`: what Go's `url.ParseRequestURI` accepts.

use std::net::Ipv6Addr;

/// Punctuation that both a host and user information may contain.
const AUTHORITY_PUNCTUATION: &str = "-._~!$&'()*+,;=:%";

/// Returns whether the text is an absolute URI or an absolute path. A request has no fragment, so
/// `#` is an ordinary character. The query is not checked.
pub(super) fn is_uri(text: &str) -> bool {
    if text.contains(|c: char| c.is_ascii_control()) {
        return false;
    }
    let target = text.split('?').next().unwrap_or_default();
    if text == "*" || target.starts_with('/') {
        return has_valid_escapes(target);
    }
    let Some((scheme, rest)) = target
        .split_once(':')
        .filter(|(scheme, _)| is_scheme(scheme))
    else {
        return false;
    };
    let authority = rest
        .strip_prefix("//")
        .and_then(|rest| rest.split('/').next());
    let is_opaque = !rest.starts_with('/');
    is_opaque
        || has_valid_escapes(rest)
            && authority.is_none_or(|authority| is_authority(scheme, authority))
}

/// Returns whether every percent sign is followed by two hexadecimal digits.
fn has_valid_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|after| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

/// Percent-decodes `text`. Like Go, and unlike browsers, it fails on a malformed escape.
pub fn unescape(text: &str) -> Option<Vec<u8>> {
    has_valid_escapes(text).then(|| percent_encoding::percent_decode_str(text).collect())
}

/// Percent-decodes a key or a value of a query string, in which `+` is a space. Go keeps bytes that
/// are not UTF-8. They are replaced here, because a selector that is dropped selects everything.
pub fn query_unescape(text: &str) -> Option<String> {
    let bytes = unescape(&text.replace('+', " "))?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

fn is_authority(scheme: &str, authority: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || AUTHORITY_PUNCTUATION.contains(c);
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let mut host_chars = host.strip_prefix('[').unwrap_or(host).chars();
    user.chars().all(|c| is_plain(c) || c == '@')
        && host_chars.all(|c| is_plain(c) || !c.is_ascii() || "]<>\"".contains(c))
        && is_host_and_port(scheme, host)
}

fn is_host_and_port(scheme: &str, host: &str) -> bool {
    let is_port = |port: &str| port.bytes().all(|b| b.is_ascii_digit());
    if let Some(literal) = host.strip_prefix('[') {
        return literal.rsplit_once(']').is_some_and(|(address, rest)| {
            let zoned = address
                .split_once("%25")
                .filter(|(_, zone)| !zone.is_empty());
            zoned
                .map_or(address, |(ip, _)| ip)
                .parse::<Ipv6Addr>()
                .is_ok()
                && (rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port))
        });
    }
    // The URLs of some databases list several hosts with their ports.
    let is_http = ["http", "https"]
        .iter()
        .any(|http| scheme.eq_ignore_ascii_case(http));
    let split = if is_http {
        host.split_once(':')
    } else {
        host.rsplit_once(':')
    };
    let escapes_ascii = |after: &str| after < "8" && !after.starts_with("25");
    split.is_none_or(|(_, port)| is_port(port)) && !host.split('%').skip(1).any(escapes_ascii)
}
