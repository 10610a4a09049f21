//! The IP addresses of a pod.

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::proxy::cidr::parse_legacy_address;

use super::accessors::spec;

/// Returns a pod's addresses as the kubelet reports them: the node's own for a `hostNetwork` pod,
/// otherwise the sandbox's first address of each IP family, in the node's order of families.
pub fn pod_ips(pod: &Pod, sandbox_ips: &[String], host_ips: &[String]) -> Vec<String> {
    if spec(pod).host_network == Some(true) {
        return host_ips.to_vec();
    }
    let is_ipv6 = |ip: &String| ip.contains(':');
    let prefers_ipv6 = host_ips.first().is_some_and(is_ipv6);
    [prefers_ipv6, !prefers_ipv6]
        .into_iter()
        .filter_map(|family| sandbox_ips.iter().find(|ip| is_ipv6(ip) == family))
        // Some network plugins write leading zeros, which the API refuses.
        .map(|ip| parse_legacy_address(ip).map_or_else(|| ip.clone(), |ip| ip.to_string()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_follow_the_order_of_the_node() {
        let pod = serde_json::from_str(r#"{"spec": {"containers": []}}"#).unwrap();
        let sandbox = ["10.1.0.2", "10.1.0.3", "fd00::2"].map(String::from);
        assert_eq!(
            pod_ips(&pod, &sandbox, &["192.0.2.1".into()]),
            ["10.1.0.2", "fd00::2"]
        );
        assert_eq!(
            pod_ips(&pod, &sandbox, &["2001:db8::1".into()]),
            ["fd00::2", "10.1.0.2"]
        );
    }

    #[test]
    fn addresses_from_the_runtime_get_their_canonical_form() {
        let sandbox = ["010.002.000.007", "FD00:0:0:0:0:0:0:7"].map(str::to_owned);
        assert_eq!(
            pod_ips(&Pod::default(), &sandbox, &[]),
            ["10.2.0.7", "fd00::7"]
        );
    }
}
