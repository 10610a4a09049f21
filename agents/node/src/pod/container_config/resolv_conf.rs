//! Builds a pod's `resolv.conf` from its `dnsPolicy`, its `dnsConfig` and the host's `resolv.conf`
//! (the kubelet's DNS configurer).

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use kontiki_proto::cri as wire;

use crate::host::resolv_conf::{HostResolvConf, set_option};
use crate::pod_spec::spec;

/// Resolvers ignore nameservers beyond this number.
const MAX_NAMESERVERS: usize = 3;
/// Resolver limits for the search list: the number of domains and its total length.
const MAX_SEARCH_DOMAINS: usize = 32;
const MAX_SEARCH_LIST_BYTES: usize = 2_048;
/// Some versions of glibc abort on a longer search domain.
const MAX_DOMAIN_BYTES: usize = 253;

/// Returns a pod's DNS configuration, or `None` if the runtime should copy the host's
/// `resolv.conf`. `cluster_dns` is the cluster DNS address, or empty if there is none, and the
/// cluster domain.
pub fn pod_dns_config(
    pod: &Pod,
    cluster_dns: (&str, &str),
    host: &HostResolvConf,
) -> Option<wire::DnsConfig> {
    let mut config = merged_dns_config(pod, cluster_dns, host);
    truncate_to_limits(&mut config);
    (config != wire::DnsConfig::default()).then_some(config)
}

/// Returns a warning for each resolver limit that the pod's DNS configuration exceeds.
pub fn limit_warnings(pod: &Pod, cluster_dns: (&str, &str), host: &HostResolvConf) -> Vec<String> {
    truncate_to_limits(&mut merged_dns_config(pod, cluster_dns, host))
}

fn merged_dns_config(
    pod: &Pod,
    (cluster_dns, domain): (&str, &str),
    host: &HostResolvConf,
) -> wire::DnsConfig {
    let spec = spec(pod);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let host_network = spec.host_network == Some(true);
    let uses_cluster_dns =
        policy == "ClusterFirstWithHostNet" || (policy == "ClusterFirst" && !host_network);
    let mut config = wire::DnsConfig::default();
    if uses_cluster_dns && !cluster_dns.is_empty() {
        config.servers.push(cluster_dns.to_owned());
        config.searches = vec![
            format!("{namespace}.svc.{domain}"),
            format!("svc.{domain}"),
            domain.into(),
        ];
        // The host's search domains are appended, so that its short names resolve too.
        config.searches.extend(host.config.searches.iter().cloned());
        config.options = vec!["ndots:5".into()];
    } else if policy != "None"
        && (spec.dns_config.is_some() || host.needs_override && !host_network)
    {
        // The runtime copies the host's file only if the pod's configuration is empty.
        config = host.config.clone();
    } else if policy != "None" {
        config = host.host_network_override.clone().unwrap_or_default();
    }
    if let Some(pod_config) = &spec.dns_config {
        config
            .servers
            .extend(pod_config.nameservers.iter().flatten().cloned());
        config
            .searches
            .extend(pod_config.searches.iter().flatten().cloned());
        for option in pod_config.options.iter().flatten() {
            let name = option.name.as_deref().unwrap_or_default();
            let value = option.value.as_ref().filter(|value| !value.is_empty());
            let option = value.map_or(name.to_owned(), |value| format!("{name}:{value}"));
            set_option(&mut config.options, option);
        }
    }
    for list in [&mut config.servers, &mut config.searches] {
        let mut seen = BTreeSet::new();
        list.retain(|entry| seen.insert(entry.clone()));
    }
    config
}

/// Truncates `config` to the resolver limits and returns a warning for each limit that was
/// exceeded.
fn truncate_to_limits(config: &mut wire::DnsConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    if config.servers.len() > MAX_NAMESERVERS {
        config.servers.truncate(MAX_NAMESERVERS);
        let applied = config.servers.join(" ");
        warnings.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied \
             nameserver line is: {applied}"
        ));
    }
    let search_count = config.searches.len();
    config.searches.truncate(MAX_SEARCH_DOMAINS);
    config
        .searches
        .retain(|domain| domain.len() <= MAX_DOMAIN_BYTES);
    while config.searches.join(" ").len() > MAX_SEARCH_LIST_BYTES {
        config.searches.pop();
    }
    if config.searches.len() < search_count {
        let applied = config.searches.join(" ");
        warnings.push(format!(
            "Search Line limits were exceeded, some search paths have been \
            omitted, the applied search line is: {applied}"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::resolv_conf::ResolvConfFile;

    #[test]
    fn loopback_stub_is_replaced_by_upstream_servers() {
        let real = "nameserver 192.0.2.1\nsearch example.com\n";
        let stub =
            HostResolvConf::from_contents("nameserver 127.0.0.53\noptions edns0\n", Some(real));
        assert!(
            stub.needs_override && stub.config.servers == ["192.0.2.1"],
            "{stub:?}"
        );
        let plain = HostResolvConf::from_contents(real, Some("nameserver 192.0.2.9\n"));
        assert!(
            !plain.needs_override && plain.config.servers == ["192.0.2.1"],
            "{plain:?}"
        );
        assert!(
            !HostResolvConf::from_contents("nameserver 127.0.0.1\n", None).needs_override,
            "no upstream servers are known"
        );
        let pod = |spec: &str| {
            serde_json::from_str::<Pod>(&format!(r#"{{"spec":{{"containers":[]{spec}}}}}"#))
                .unwrap()
        };
        let servers = |spec: &str, host: &HostResolvConf| {
            pod_dns_config(&pod(spec), ("", "cluster.local"), host).map(|c| c.servers)
        };
        assert_eq!(servers("", &stub), Some(vec!["192.0.2.1".to_owned()]));
        assert_eq!(
            servers("", &plain),
            None,
            "the runtime copies the node's file"
        );
        assert_eq!(
            servers(r#","hostNetwork":true"#, &stub),
            None,
            "the stub resolver is reachable on the host network"
        );
        let custom = r#","dnsPolicy":"None","dnsConfig":{"nameservers":["9.9.9.9"]}"#;
        assert_eq!(servers(custom, &stub), Some(vec!["9.9.9.9".to_owned()]));
    }
    #[test]
    fn dns_config_follows_the_dns_policy() {
        let host = HostResolvConf::from_contents(
            "nameserver 192.0.2.1\nsearch example.com\noptions timeout:1\n",
            None,
        );
        let pod = |spec: &str| {
            serde_json::from_str::<Pod>(&format!(
                r#"{{"metadata":{{"namespace":"n"}},"spec":{{"containers":[]{spec}}}}}"#
            ))
            .unwrap()
        };
        let lines = |spec: &str| {
            let config = pod_dns_config(&pod(spec), ("10.96.0.10", "cluster.local"), &host);
            config.map(|c| {
                [
                    c.servers.join(" "),
                    c.searches.join(" "),
                    c.options.join(" "),
                ]
                .join("; ")
            })
        };
        let cluster = Some(
            "10.96.0.10; n.svc.cluster.local svc.cluster.local cluster.local example.com; ndots:5",
        );
        let custom = r#""dnsConfig":{"nameservers":["10.96.0.10","9.9.9.9"],
            "searches":["x","cluster.local"],
            "options":[{"name":"ndots","value":"2"},{"name":"edns0"}]}"#;
        let table = [
            ("", cluster),
            (r#","dnsPolicy":"ClusterFirst""#, cluster),
            (r#","hostNetwork":true"#, None),
            (
                r#","hostNetwork":true,"dnsPolicy":"ClusterFirstWithHostNet""#,
                cluster,
            ),
            (r#","dnsPolicy":"Default""#, None),
        ];
        for (spec, expected) in table {
            assert_eq!(lines(spec).as_deref(), expected, "{spec}");
        }
        let merged = "10.96.0.10 9.9.9.9; n.svc.cluster.local svc.cluster.local cluster.local \
            example.com x; ndots:2 edns0";
        assert_eq!(lines(&format!(",{custom}")).as_deref(), Some(merged));
        let default =
            "192.0.2.1 10.96.0.10 9.9.9.9; example.com x cluster.local; timeout:1 ndots:2 edns0";
        assert_eq!(
            lines(&format!(r#","dnsPolicy":"Default",{custom}"#)).as_deref(),
            Some(default)
        );
        assert_eq!(
            lines(&format!(r#","dnsPolicy":"None",{custom}"#)).as_deref(),
            Some("10.96.0.10 9.9.9.9; x cluster.local; ndots:2 edns0")
        );
    }

    #[test]
    fn dns_config_is_truncated_to_resolver_limits() {
        let long: Vec<String> = (0..32)
            .map(|i| format!("{i:02}{}", "x".repeat(98)))
            .collect();
        let config = |servers: usize, searches: &[String]| {
            let servers: Vec<String> = (0..servers).map(|i| format!("192.0.2.{i}")).collect();
            let spec = serde_json::json!({
                "containers": [],
                "dnsPolicy": "None",
                "dnsConfig": { "nameservers": servers, "searches": searches },
            });
            let pod: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();
            let result =
                pod_dns_config(&pod, ("", "cluster.local"), &HostResolvConf::default()).unwrap();
            (
                result.servers.len(),
                result.searches.len(),
                limit_warnings(&pod, ("", "cluster.local"), &HostResolvConf::default()).len(),
            )
        };
        let short: Vec<String> = (0..40).map(|i| i.to_string()).collect();
        assert_eq!(config(3, &short[..32]), (3, 32, 0));
        assert_eq!(config(4, &short), (3, 32, 2));
        // 20 domains of 100 characters fit, with the spaces between them.
        assert_eq!(config(1, &long), (1, 20, 1));
    }

    #[test]
    fn root_search_domain_of_the_node_reaches_no_pod() {
        let stub = HostResolvConf::from_contents(
            "nameserver 127.0.0.53\nsearch .\n",
            Some("nameserver 192.0.2.1\nsearch . example.com.\n"),
        );
        let plain = HostResolvConf::from_contents("nameserver 192.0.2.1\nsearch .\n", None);
        let table = [
            (
                &stub,
                "ClusterFirst",
                false,
                "10.96.0.10; n.svc.cluster.local svc.cluster.local cluster.local example.com",
            ),
            (&stub, "Default", false, "192.0.2.1; example.com"),
            (&stub, "Default", true, "127.0.0.53; "),
            (&plain, "Default", false, "192.0.2.1; "),
        ];
        for (host, policy, host_network, expected) in table {
            let spec = serde_json::json!({
                "containers": [],
                "dnsPolicy": policy,
                "hostNetwork": host_network,
            });
            let pod = serde_json::from_value(
                serde_json::json!({"metadata": {"namespace": "n"}, "spec": spec}),
            )
            .unwrap();
            let config = pod_dns_config(&pod, ("10.96.0.10", "cluster.local"), host)
                .expect("the runtime must not copy the node's file");
            assert_eq!(
                format!(
                    "{}; {}",
                    config.servers.join(" "),
                    config.searches.join(" ")
                ),
                expected
            );
        }
    }

    #[test]
    fn entries_that_resolvers_misread_are_normalized() {
        let file = format!("search {} a\noptions ndots:1 ndots:3\n", "x".repeat(254));
        let spec = serde_json::json!({
            "containers": [],
            "dnsConfig": { "options": [{ "name": "edns0", "value": "" }] },
        });
        let pod = serde_json::from_value(serde_json::json!({ "spec": spec })).unwrap();
        let host = HostResolvConf::from_contents(&file, None);
        let config = pod_dns_config(&pod, ("", "cluster.local"), &host).unwrap();
        assert_eq!(
            [config.searches, config.options].concat(),
            ["a", "ndots:3", "edns0"]
        );
    }

    #[tokio::test]
    async fn new_pods_get_the_current_contents_of_the_chosen_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolvers");
        let file = ResolvConfFile::open(Some(path.clone()));
        assert!(
            file.reload()
                .await
                .unwrap_err()
                .to_string()
                .contains("resolvers")
        );
        for (server, host_network) in [("192.0.2.1", false), ("192.0.2.2", true)] {
            std::fs::write(&path, format!("nameserver {server}")).unwrap();
            file.reload().await.unwrap();
            let spec = serde_json::json!({ "containers": [], "hostNetwork": host_network });
            let pod = serde_json::from_value(serde_json::json!({ "spec": spec })).unwrap();
            let config = pod_dns_config(&pod, ("", "cluster.local"), &file.latest());
            assert_eq!(config.unwrap().servers, [server]);
        }
    }
}
