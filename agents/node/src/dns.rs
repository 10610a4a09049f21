//! How the containers of a pod resolve names.

use std::collections::BTreeSet;
use std::io;

use k8s_openapi::api::core::v1::Pod;
use kontiki_control::names::DOMAIN;
use kontiki_proto::cri as wire;

use super::lifecycle::spec;

/// A resolver asks no more servers than this.
const SERVERS: usize = 3;
/// Nor does it try more domains, or read a longer list of them.
const SEARCHES: usize = 32;
const SEARCH_BYTES: usize = 2_048;

/// The node's own way to resolve names, for pods.
#[derive(Clone, Debug, Default)]
pub struct Resolver {
    /// What its `resolv.conf` says.
    pub config: wire::DnsConfig,
    /// Whether that is not what the runtime would find in `/etc/resolv.conf`: then a pod has to be told.
    pub told: bool,
    /// `/etc/resolv.conf` without the search domain `.`, if the file has it. musl fails on that entry, so the runtime must not copy the file.
    cleaned: Option<wire::DnsConfig>,
}

impl Resolver {
    /// From `/etc/resolv.conf`, and from the file in which systemd-resolved names the real servers. The first may name only a server on
    /// this machine's loopback interface, which a pod does not reach: in its network that address is the pod itself.
    pub fn of(own: &str, upstream: Option<&str>) -> Self {
        let config = parse(own);
        let has_root =
            own.lines().filter(|line| line.trim_start().starts_with("search")).flat_map(str::split_whitespace).any(|word| word == ".");
        let cleaned = has_root.then(|| config.clone());
        let local = |server: &String| server.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let stub = !config.servers.is_empty() && config.servers.iter().all(local);
        match upstream.map(parse).filter(|upstream| stub && !upstream.servers.is_empty()) {
            Some(config) => Self { config, told: true, cleaned },
            None => Self { config, told: has_root, cleaned },
        }
    }

    /// This machine's. If its files cannot be read, logs that and returns one without servers. Blocks.
    pub fn of_this_machine() -> Self {
        Self::read()
            .inspect_err(|error| tracing::warn!(%error, "cannot read resolv.conf; pods get no DNS settings of the node"))
            .unwrap_or_default()
    }

    /// This machine's. A file that does not exist counts as empty. Blocks.
    pub(crate) fn read() -> io::Result<Self> {
        let text = |path: &str| match std::fs::read(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => bytes.map(|bytes| Some(String::from_utf8_lossy(&bytes).into_owned())),
        };
        Ok(Self::of(&text("/etc/resolv.conf")?.unwrap_or_default(), text("/run/systemd/resolve/resolv.conf")?.as_deref()))
    }
}

/// What a `resolv.conf` says.
fn parse(file: &str) -> wire::DnsConfig {
    let mut config = wire::DnsConfig::default();
    for line in file.lines() {
        let mut words = line.split_ascii_whitespace().map(str::to_owned);
        match words.next().as_deref() {
            Some("nameserver") => config.servers.extend(words.next()),
            // The last one counts.
            Some("search" | "domain") => {
                config.searches = words.filter(|word| word != ".").map(|word| word.trim_end_matches('.').to_owned()).collect()
            }
            Some("options") => config.options.extend(words),
            _ => {}
        }
    }
    config
}

/// What a pod's `resolv.conf` is to say; `None`: what the node's says. `cluster_dns` is the cluster's name server; empty: there is none.
pub fn dns(pod: &Pod, cluster_dns: &str, node: &Resolver) -> Option<wire::DnsConfig> {
    let mut config = wanted(pod, cluster_dns, node);
    fit(&mut config);
    (config != wire::DnsConfig::default()).then_some(config)
}

/// What of that had no room, in words for the pod's author.
pub fn without_room(pod: &Pod, cluster_dns: &str, node: &Resolver) -> Vec<String> {
    fit(&mut wanted(pod, cluster_dns, node))
}

fn wanted(pod: &Pod, cluster_dns: &str, node: &Resolver) -> wire::DnsConfig {
    let spec = spec(pod);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let on_host = spec.host_network == Some(true);
    let cluster = policy == "ClusterFirstWithHostNet" || (policy == "ClusterFirst" && !on_host);
    let mut config = wire::DnsConfig::default();
    if cluster && !cluster_dns.is_empty() {
        config.servers.push(cluster_dns.to_owned());
        config.searches = vec![format!("{namespace}.svc.{DOMAIN}"), format!("svc.{DOMAIN}"), DOMAIN.into()];
        // Short names of the node's own surroundings are found as well.
        config.searches.extend(node.config.searches.iter().cloned());
        config.options = vec!["ndots:5".into()];
    } else if policy != "None" && (spec.dns_config.is_some() || node.told && !on_host) {
        // The runtime gives a pod the node's file only if the pod has nothing to say.
        config = node.config.clone();
    } else if policy != "None" {
        config = node.cleaned.clone().unwrap_or_default();
    }
    if let Some(own) = &spec.dns_config {
        config.servers.extend(own.nameservers.iter().flatten().cloned());
        config.searches.extend(own.searches.iter().flatten().cloned());
        for option in own.options.iter().flatten() {
            let name = option.name.as_deref().unwrap_or_default();
            // The pod's word counts.
            config.options.retain(|known| known.split(':').next() != Some(name));
            config.options.push(option.value.as_ref().map_or(name.to_owned(), |value| format!("{name}:{value}")));
        }
    }
    for list in [&mut config.servers, &mut config.searches] {
        let mut seen = BTreeSet::new();
        list.retain(|word| seen.insert(word.clone()));
    }
    config
}

/// Leaves out what resolvers would not read, and says so.
fn fit(config: &mut wire::DnsConfig) -> Vec<String> {
    let mut notes = Vec::new();
    if config.servers.len() > SERVERS {
        config.servers.truncate(SERVERS);
        let applied = config.servers.join(" ");
        notes.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {applied}"
        ));
    }
    let wanted = config.searches.len();
    config.searches.truncate(SEARCHES);
    while config.searches.join(" ").len() > SEARCH_BYTES {
        config.searches.pop();
    }
    if config.searches.len() < wanted {
        let applied = config.searches.join(" ");
        notes.push(format!("Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {applied}"));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_not_sent_to_itself_for_names() {
        let real = "nameserver 192.0.2.1\nsearch example.com\n";
        let stub = Resolver::of("nameserver 127.0.0.53\noptions edns0\n", Some(real));
        assert!(stub.told && stub.config.servers == ["192.0.2.1"], "{stub:?}");
        let plain = Resolver::of(real, Some("nameserver 192.0.2.9\n"));
        assert!(!plain.told && plain.config.servers == ["192.0.2.1"], "{plain:?}");
        assert!(!Resolver::of("nameserver 127.0.0.1\n", None).told, "nothing better is known");
        let pod = |spec: &str| serde_json::from_str::<Pod>(&format!(r#"{{"spec":{{"containers":[]{spec}}}}}"#)).unwrap();
        let servers = |spec: &str, node: &Resolver| dns(&pod(spec), "", node).map(|c| c.servers);
        assert_eq!(servers("", &stub), Some(vec!["192.0.2.1".to_owned()]));
        assert_eq!(servers("", &plain), None, "the runtime copies the node's file");
        assert_eq!(servers(r#","hostNetwork":true"#, &stub), None, "there the stub answers");
        let own = r#","dnsPolicy":"None","dnsConfig":{"nameservers":["9.9.9.9"]}"#;
        assert_eq!(servers(own, &stub), Some(vec!["9.9.9.9".to_owned()]));
    }
    #[test]
    fn a_pod_asks_the_clusters_server_first() {
        let node = Resolver::of("nameserver 192.0.2.1\nsearch example.com\noptions timeout:1\n", None);
        let pod = |spec: &str| {
            serde_json::from_str::<Pod>(&format!(r#"{{"metadata":{{"namespace":"n"}},"spec":{{"containers":[]{spec}}}}}"#)).unwrap()
        };
        let lines = |spec: &str| {
            let config = dns(&pod(spec), "10.96.0.10", &node);
            config.map(|c| [c.servers.join(" "), c.searches.join(" "), c.options.join(" ")].join("; "))
        };
        let cluster = Some("10.96.0.10; n.svc.cluster.local svc.cluster.local cluster.local example.com; ndots:5");
        let own = r#""dnsConfig":{"nameservers":["10.96.0.10","9.9.9.9"],"searches":["x","cluster.local"],"options":[{"name":"ndots","value":"2"},{"name":"edns0"}]}"#;
        let table = [
            ("", cluster),
            (r#","dnsPolicy":"ClusterFirst""#, cluster),
            (r#","hostNetwork":true"#, None),
            (r#","hostNetwork":true,"dnsPolicy":"ClusterFirstWithHostNet""#, cluster),
            (r#","dnsPolicy":"Default""#, None),
        ];
        for (spec, expected) in table {
            assert_eq!(lines(spec).as_deref(), expected, "{spec}");
        }
        let merged = "10.96.0.10 9.9.9.9; n.svc.cluster.local svc.cluster.local cluster.local example.com x; ndots:2 edns0";
        assert_eq!(lines(&format!(",{own}")).as_deref(), Some(merged));
        let default = "192.0.2.1 10.96.0.10 9.9.9.9; example.com x cluster.local; timeout:1 ndots:2 edns0";
        assert_eq!(lines(&format!(r#","dnsPolicy":"Default",{own}"#)).as_deref(), Some(default));
        assert_eq!(lines(&format!(r#","dnsPolicy":"None",{own}"#)).as_deref(), Some("10.96.0.10 9.9.9.9; x cluster.local; ndots:2 edns0"));
    }

    #[test]
    fn what_resolvers_would_not_read_is_left_out() {
        let long: Vec<String> = (0..32).map(|i| format!("{i:02}{}", "x".repeat(98))).collect();
        let config = |servers: usize, searches: &[String]| {
            let servers: Vec<String> = (0..servers).map(|i| format!("192.0.2.{i}")).collect();
            let spec =
                serde_json::json!({"containers": [], "dnsPolicy": "None", "dnsConfig": {"nameservers": servers, "searches": searches}});
            let pod: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();
            let made = dns(&pod, "", &Resolver::default()).unwrap();
            (made.servers.len(), made.searches.len(), without_room(&pod, "", &Resolver::default()).len())
        };
        let short: Vec<String> = (0..40).map(|i| i.to_string()).collect();
        assert_eq!(config(3, &short[..32]), (3, 32, 0));
        assert_eq!(config(4, &short), (3, 32, 2));
        // 20 of 100 letters each, and the spaces between them.
        assert_eq!(config(1, &long), (1, 20, 1));
    }

    #[test]
    fn root_search_domain_of_the_node_reaches_no_pod() {
        let stub = Resolver::of("nameserver 127.0.0.53\nsearch .\n", Some("nameserver 192.0.2.1\nsearch . example.com.\n"));
        let plain = Resolver::of("nameserver 192.0.2.1\nsearch .\n", None);
        let table = [
            (&stub, "ClusterFirst", false, "10.96.0.10; n.svc.cluster.local svc.cluster.local cluster.local example.com"),
            (&stub, "Default", false, "192.0.2.1; example.com"),
            (&stub, "Default", true, "127.0.0.53; "),
            (&plain, "Default", false, "192.0.2.1; "),
        ];
        for (node, policy, host_network, expected) in table {
            let spec = serde_json::json!({"containers": [], "dnsPolicy": policy, "hostNetwork": host_network});
            let pod = serde_json::from_value(serde_json::json!({"metadata": {"namespace": "n"}, "spec": spec})).unwrap();
            let config = dns(&pod, "10.96.0.10", node).expect("the runtime must not copy the node's file");
            assert_eq!(format!("{}; {}", config.servers.join(" "), config.searches.join(" ")), expected);
        }
    }
}
