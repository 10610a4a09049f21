//! Addresses, networks and URLs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::{Budget, Outcome, Result};
use crate::cel::value::{Key, MAP_STEPS, Text, Val};
use crate::cel::{failed, fault};
use crate::structural::format;

fn address(text: &str) -> Result<IpAddr> {
    match text.parse() {
        Ok(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_some() => failed(format!("IPv4-mapped IPv6 address {text:?} is not allowed")),
        Ok(ip) => Ok(ip),
        Err(error) => failed(format!("IP Address {text:?} parse error during conversion from string: {error}")),
    }
}

fn network(text: &str) -> Result<(IpAddr, u8)> {
    let invalid = || fault(format!("network address parse error during conversion from string: invalid CIDR {text:?}"));
    let (ip, length) = text.split_once('/').filter(|_| format::fits("cidr", text)).ok_or_else(invalid)?;
    Ok((address(ip)?, length.parse().map_err(|_| invalid())?))
}

/// The address as a number, and how many bits it has.
fn bits(ip: IpAddr) -> (u128, u32) {
    match ip {
        IpAddr::V4(ip) => (u128::from(u32::from(ip)), 32),
        IpAddr::V6(ip) => (u128::from(ip), 128),
    }
}

fn prefix(ip: IpAddr, length: u8) -> u128 {
    let (value, width) = bits(ip);
    value.checked_shr(width - u32::from(length)).unwrap_or(0)
}

fn holds(net: (IpAddr, u8), ip: IpAddr) -> bool {
    bits(net.0).1 == bits(ip).1 && prefix(net.0, net.1) == prefix(ip, net.1)
}

fn masked(ip: IpAddr, length: u8) -> IpAddr {
    let host = bits(ip).1 - u32::from(length);
    let value = prefix(ip, length).checked_shl(host).unwrap_or(0);
    match ip {
        IpAddr::V4(_) => IpAddr::V4(u32::try_from(value).unwrap_or(0).into()),
        IpAddr::V6(_) => IpAddr::V6(value.into()),
    }
}

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut Budget) -> Outcome<'v> {
    Ok(Some(match (name, args) {
        ("ip", [Val::Text(text)]) => Val::Ip(address(text)?),
        ("cidr", [Val::Text(text)]) => network(text).map(|(ip, length)| Val::Cidr(ip, length))?,
        ("url", [Val::Text(text)]) if format::fits("uri", text) => Val::Url(text.clone()),
        ("url", [Val::Text(text)]) => {
            return failed(format!("URL parse error during conversion from string: parse {:?}: invalid URI for request", &**text));
        }
        ("isIP", [Val::Text(text)]) => Val::Bool(address(text).is_ok()),
        ("isCIDR", [Val::Text(text)]) => Val::Bool(network(text).is_ok()),
        ("isURL", [Val::Text(text)]) => Val::Bool(format::fits("uri", text)),
        ("ip.isCanonical", [Val::Text(text)]) => Val::Bool(address(text)?.to_string() == **text),
        (_, [Val::Ip(ip)]) => return Ok(ip_function(name, *ip)),
        (_, [Val::Cidr(ip, length), rest @ ..]) => return within(name, (*ip, *length), rest),
        (_, [Val::Url(url)]) => return part(name, url, budget),
        _ => return Ok(None),
    }))
}

fn ip_function<'v>(name: &str, ip: IpAddr) -> Option<Val<'v>> {
    Some(match name {
        "family" => Val::Int(if ip.is_ipv4() { 4 } else { 6 }),
        "isUnspecified" => Val::Bool(ip.is_unspecified()),
        "isLoopback" => Val::Bool(ip.is_loopback()),
        "isLinkLocalUnicast" => Val::Bool(link_local(ip)),
        "isLinkLocalMulticast" => Val::Bool(match ip {
            IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
            IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
        }),
        "isGlobalUnicast" => {
            let broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
            Val::Bool(!(broadcast || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || link_local(ip)))
        }
        _ => return None,
    })
}

fn link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn within<'v>(name: &str, net: (IpAddr, u8), rest: &[Val<'v>]) -> Outcome<'v> {
    let contains = |(ip, length): (IpAddr, u8)| Val::Bool(length >= net.1 && holds(net, ip));
    Ok(Some(match (name, rest) {
        ("containsIP", [Val::Ip(ip)]) => Val::Bool(holds(net, *ip)),
        ("containsIP", [Val::Text(text)]) => Val::Bool(holds(net, address(text)?)),
        ("containsCIDR", [Val::Cidr(ip, length)]) => contains((*ip, *length)),
        ("containsCIDR", [Val::Text(text)]) => contains(network(text)?),
        ("ip", []) => Val::Ip(net.0),
        ("prefixLength", []) => Val::Int(i64::from(net.1)),
        ("masked", []) => Val::Cidr(masked(net.0, net.1), net.1),
        _ => return Ok(None),
    }))
}

fn part<'v>(name: &str, url: &str, budget: &mut Budget) -> Outcome<'v> {
    let url = url.split('#').next().unwrap_or_default();
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let (scheme, rest) = if url.starts_with('/') { ("", url) } else { url.split_once(':').unwrap_or(("", url)) };
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        None if rest.starts_with('/') => ("", rest),
        // An opaque URL, such as `mailto:a@b`, has no path.
        None => ("", ""),
    };
    let host = authority.rsplit('@').next().unwrap_or_default();
    let (hostname, port) = match host.strip_prefix('[').and_then(|h| h.split_once(']')) {
        Some((hostname, port)) => (hostname, port.trim_start_matches(':')),
        None => host.split_once(':').unwrap_or((host, "")),
    };
    Ok(Some(match name {
        "getScheme" => Val::text(scheme.to_ascii_lowercase()),
        "getHost" => Val::text(host),
        "getHostname" => Val::text(hostname),
        "getPort" => Val::text(port),
        "getEscapedPath" => Val::text(escaped_path(path)),
        "getQuery" => query_values(query, budget)?,
        _ => return Ok(None),
    }))
}

fn escaped_path(path: &str) -> String {
    let mut escaped = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@[]/%".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

fn query_values<'v>(query: &str, budget: &mut Budget) -> Result<Val<'v>> {
    budget.spend(MAP_STEPS)?;
    let mut values: BTreeMap<Key<'v>, Vec<Val<'v>>> = BTreeMap::new();
    // Go skips a pair that has a semicolon.
    for pair in query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
        budget.spend(5)?;
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        values.entry(Key::Text(Text::Shared(query_unescape(key).into()))).or_default().push(Val::text(query_unescape(value)));
    }
    Ok(Val::Map(Arc::new(values.into_iter().map(|(key, values)| (key, Val::list(values))).collect())))
}

/// Decodes a part of a query. Every `%` of a valid URL starts an escape.
fn query_unescape(text: &str) -> String {
    let text = text.replace('+', " ");
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(2)) {
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
