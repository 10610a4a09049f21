//! The Kubernetes CEL libraries for IP addresses, CIDRs and URLs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use kontiki_machinery::cidr::{self, IpNet};
use percent_encoding::{
    AsciiSet, CONTROLS, percent_decode_str, percent_encode, utf8_percent_encode,
};

use super::{CallResult, CostBudget, Result};
use crate::cel::value::{MAP_ALLOC_STEPS, MapKey, SharedStr, Val};
use crate::cel::{eval_error, fail};
use crate::schema::{format, uri};

/// The bytes that a path which is already escaped does not contain.
const INVALID_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
/// The bytes that Go escapes in a path.
const PATH_ESCAPES: &AsciiSet = &INVALID_IN_PATH
    .add(b'!')
    .add(b'\'')
    .add(b'(')
    .add(b')')
    .add(b'*')
    .add(b'[')
    .add(b']')
    .add(b'%');

fn parse_ip(text: &str) -> Result<IpAddr> {
    match text.parse() {
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => {
            fail(format!("IPv4-mapped IPv6 address {text:?} is not allowed"))
        }
        Ok(ip) => Ok(ip),
        Err(error) => fail(format!(
            "IP Address {text:?} parse error during conversion from string: {error}"
        )),
    }
}

fn parse_cidr(text: &str) -> Result<IpNet> {
    let network = cidr::parse(text).map_err(|_| {
        eval_error(format!(
            "network address parse error during conversion from string: invalid CIDR {text:?}"
        ))
    })?;
    // The address must also be a valid `ip()`, which excludes IPv4-mapped addresses.
    let (address, _) = text.split_once('/').unwrap_or_default();
    parse_ip(address)?;
    Ok(network)
}

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut CostBudget) -> CallResult<'v> {
    Ok(Some(match (name, args) {
        ("ip", [Val::String(text)]) => Val::Ip(parse_ip(text)?),
        ("cidr", [Val::String(text)]) => Val::Cidr(parse_cidr(text)?),
        ("url", [Val::String(text)]) if is_url(text) => Val::Url(text.clone()),
        ("url", [Val::String(text)]) => {
            return fail(format!(
                "URL parse error during conversion from string: parse {:?}: invalid URI for \
                 request",
                &**text
            ));
        }
        ("isIP", [Val::String(text)]) => Val::Bool(parse_ip(text).is_ok()),
        ("isCIDR", [Val::String(text)]) => Val::Bool(parse_cidr(text).is_ok()),
        ("isURL", [Val::String(text)]) => Val::Bool(format::is_valid("uri", text)),
        ("ip.isCanonical", [Val::String(text)]) => Val::Bool(parse_ip(text)?.to_string() == **text),
        (_, [Val::Ip(ip)]) => return Ok(call_ip_function(name, *ip)),
        (_, [Val::Cidr(cidr), rest @ ..]) => {
            return call_cidr_function(name, *cidr, rest);
        }
        (_, [Val::Url(url)]) => return call_url_function(name, url, budget),
        _ => return Ok(None),
    }))
}

fn call_ip_function<'v>(name: &str, ip: IpAddr) -> Option<Val<'v>> {
    Some(match name {
        "family" => Val::Int(if ip.is_ipv4() { 4 } else { 6 }),
        "isUnspecified" => Val::Bool(ip.is_unspecified()),
        "isLoopback" => Val::Bool(ip.is_loopback()),
        "isLinkLocalUnicast" => Val::Bool(is_link_local_unicast(ip)),
        "isLinkLocalMulticast" => Val::Bool(match ip {
            IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
            IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
        }),
        "isGlobalUnicast" => {
            let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
            Val::Bool(
                !(broadcast
                    || ip.is_unspecified()
                    || ip.is_loopback()
                    || ip.is_multicast()
                    || is_link_local_unicast(ip)),
            )
        }
        _ => return None,
    })
}

fn is_link_local_unicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn call_cidr_function<'v>(name: &str, cidr: IpNet, rest: &[Val<'v>]) -> CallResult<'v> {
    Ok(Some(match (name, rest) {
        ("containsIP", [Val::Ip(ip)]) => Val::Bool(cidr.contains(ip)),
        ("containsIP", [Val::String(text)]) => Val::Bool(cidr.contains(&parse_ip(text)?)),
        ("containsCIDR", [Val::Cidr(other)]) => Val::Bool(cidr.contains(other)),
        ("containsCIDR", [Val::String(text)]) => Val::Bool(cidr.contains(&parse_cidr(text)?)),
        ("ip", []) => Val::Ip(cidr.addr()),
        ("prefixLength", []) => Val::Int(i64::from(cidr.prefix_len())),
        ("masked", []) => Val::Cidr(cidr.trunc()),
        _ => return Ok(None),
    }))
}

/// `url()` is stricter than `isURL()`: it also decodes the fragment.
fn is_url(text: &str) -> bool {
    let fragment = text.split_once('#').map_or("", |(_, fragment)| fragment);
    format::is_valid("uri", text) && uri::unescape(fragment).is_some()
}

fn call_url_function<'v>(name: &str, url: &str, budget: &mut CostBudget) -> CallResult<'v> {
    let url = url.split('#').next().unwrap_or_default();
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let (scheme, rest) = if url.starts_with('/') {
        ("", url)
    } else {
        url.split_once(':').unwrap_or(("", url))
    };
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) if !url.starts_with("///") => {
            rest.split_at(rest.find('/').unwrap_or(rest.len()))
        }
        _ if rest.starts_with('/') || url == "*" => ("", rest),
        // An opaque URL, such as `mailto:a@b`, has no path.
        _ => ("", ""),
    };
    let host = authority.rsplit('@').next().unwrap_or_default();
    let host = &*percent_decode_str(host).decode_utf8_lossy();
    let (hostname, port) = match host.strip_prefix('[').and_then(|h| h.split_once(']')) {
        Some((hostname, port)) => (hostname, port.trim_start_matches(':')),
        None => host.rsplit_once(':').unwrap_or((host, "")),
    };
    Ok(Some(match name {
        "getScheme" => Val::string(scheme.to_ascii_lowercase()),
        "getHost" => Val::string(host),
        "getHostname" => Val::string(hostname),
        "getPort" => Val::string(port),
        "getEscapedPath" => Val::string(escaped_path(path)),
        "getQuery" => parse_query(query, budget)?,
        _ => return Ok(None),
    }))
}

/// Keeps a path that is escaped throughout, and escapes any other anew, as Go does.
fn escaped_path(path: &str) -> String {
    if utf8_percent_encode(path, INVALID_IN_PATH).to_string() == path {
        return path.to_owned();
    }
    percent_encode(&Vec::from_iter(percent_decode_str(path)), PATH_ESCAPES).to_string()
}

fn parse_query<'v>(query: &str, budget: &mut CostBudget) -> Result<Val<'v>> {
    budget.charge_steps(MAP_ALLOC_STEPS)?;
    let mut values: BTreeMap<MapKey<'v>, Vec<Val<'v>>> = BTreeMap::new();
    // Go skips a pair that has a semicolon or an invalid escape.
    for pair in query
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.contains(';'))
    {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (Some(key), Some(value)) = (uri::query_unescape(key), uri::query_unescape(value))
        else {
            continue;
        };
        budget.charge_steps(5)?;
        values
            .entry(MapKey::String(SharedStr::Shared(key.into())))
            .or_default()
            .push(Val::string(value));
    }
    Ok(Val::Map(Arc::new(
        values
            .into_iter()
            .map(|(key, values)| (key, Val::list(values)))
            .collect(),
    )))
}
