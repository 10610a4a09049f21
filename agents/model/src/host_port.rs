//! The host ports of pods, and when they conflict.

use k8s_openapi::api::core::v1::Pod;

/// A host port that a pod uses on its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The host IP. Empty or `0.0.0.0` means all addresses.
    pub ip: String,
    pub port: i32,
}

impl HostPort {
    /// Returns the host ports that a pod uses.
    pub fn from_pod(pod: &Pod) -> Vec<HostPort> {
        let Some(spec) = &pod.spec else {
            return Vec::new();
        };
        let sidecars = spec
            .init_containers
            .iter()
            .flatten()
            .filter(|c| c.restart_policy.as_deref() == Some("Always"));
        let host_network = spec.host_network == Some(true);
        let ports = spec
            .containers
            .iter()
            .chain(sidecars)
            .flat_map(|c| c.ports.iter().flatten());
        ports
            .filter_map(|p| {
                let port = p
                    .host_port
                    .or(host_network.then_some(p.container_port))
                    .filter(|p| *p > 0)?;
                let protocol = p.protocol.clone().unwrap_or_else(|| "TCP".into());
                Some(HostPort {
                    protocol,
                    ip: p.host_ip.clone().unwrap_or_default(),
                    port,
                })
            })
            .collect()
    }

    /// Returns whether two pods on one node cannot use both ports.
    pub fn conflicts_with(&self, other: &HostPort) -> bool {
        let is_wildcard = |ip: &str| ip.is_empty() || ip == "0.0.0.0" || ip == "::";
        self.port == other.port
            && self.protocol == other.protocol
            && (is_wildcard(&self.ip) || is_wildcard(&other.ip) || self.ip == other.ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_ports_conflict_by_address() {
        let p = |ip: &str, port: i32| HostPort {
            protocol: "TCP".into(),
            ip: ip.into(),
            port,
        };
        assert!(p("", 80).conflicts_with(&p("127.0.0.1", 80)));
        assert!(!p("10.0.0.1", 80).conflicts_with(&p("127.0.0.1", 80)));
        assert!(!p("", 80).conflicts_with(&p("", 81)));
    }
}
