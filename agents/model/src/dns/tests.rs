//! Tests of DNS lookups, including the examples from the Kubernetes DNS specification.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::{Answer, DnsIndex, QueryType, RecordData, Zones};

fn upsert_service(index: &mut DnsIndex, key: &str, spec: Value) {
    let (namespace, name) = key.split_once('/').unwrap();
    index.upsert_service(
        &serde_json::from_value(
            json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}),
        )
        .unwrap(),
    );
}

/// Each of `endpoints` is `(hostname, address, ready)`. The hostname may be empty.
fn upsert_slice(index: &mut DnsIndex, key: &str, service: &str, endpoints: &[(&str, &str, bool)]) {
    let (namespace, name) = key.split_once('/').unwrap();
    let endpoint = |(host, address, ready): &(&str, &str, bool)| {
        let host = if host.is_empty() {
            Value::Null
        } else {
            json!(host)
        };
        json!({"addresses": [address], "hostname": host, "conditions": {"ready": ready}})
    };
    let family = if endpoints
        .iter()
        .any(|(_, address, _)| address.contains(':'))
    {
        "IPv6"
    } else {
        "IPv4"
    };
    let object = json!({
        "metadata": {
            "namespace": namespace,
            "name": name,
            "labels": { "kubernetes.io/service-name": service },
        },
        "addressType": family,
        "endpoints": endpoints.iter().map(endpoint).collect::<Vec<_>>(),
        "ports": [
            { "name": "https", "port": 443, "protocol": "TCP" },
            { "name": "", "port": 80, "protocol": "TCP" },
        ],
    });
    index.upsert_slice(&serde_json::from_value(object).unwrap());
}

fn sample_index() -> DnsIndex {
    let mut index = DnsIndex::default();
    let https = json!([
        { "name": "https", "port": 443 },
        { "name": "dns", "port": 53, "protocol": "UDP" },
        { "port": 80 },
    ]);
    upsert_service(
        &mut index,
        "default/kubernetes",
        json!({"clusterIP": "10.3.0.1", "clusterIPs": ["10.3.0.1"], "ports": https}),
    );
    let headless = json!({
        "clusterIP": "None",
        "clusterIPs": ["None"],
        "ports": [{ "name": "https", "port": 443 }],
    });
    upsert_service(&mut index, "default/headless", headless.clone());
    upsert_slice(
        &mut index,
        "default/h-1",
        "headless",
        &[
            ("my-pet", "10.4.0.100", true),
            ("", "10.4.0.3", true),
            ("late", "10.4.0.4", false),
        ],
    );
    upsert_slice(
        &mut index,
        "default/h-2",
        "headless",
        &[
            ("My-Pet-2", "10.4.0.101", true),
            ("my-pet", "10.4.0.100", true),
        ],
    );
    upsert_slice(
        &mut index,
        "default/h-6",
        "headless",
        &[("my-pet", "fd00::64", true)],
    );
    upsert_service(&mut index, "default/empty", headless);
    upsert_slice(
        &mut index,
        "default/e-1",
        "empty",
        &[("late", "10.4.0.5", false)],
    );
    upsert_service(
        &mut index,
        "default/early",
        json!({"clusterIP": "None", "publishNotReadyAddresses": true}),
    );
    upsert_slice(
        &mut index,
        "default/early-1",
        "early",
        &[("late", "10.4.0.6", false)],
    );
    upsert_service(
        &mut index,
        "default/foo",
        json!({"type": "ExternalName", "externalName": "www.example.com."}),
    );
    upsert_slice(
        &mut index,
        "default/k-1",
        "kubernetes",
        &[("", "10.4.0.9", true), ("api", "10.4.0.10", true)],
    );
    index
}

/// Formats an answer as one line.
fn format_answer(answer: Answer) -> String {
    let format_record = |data: &RecordData| match data {
        RecordData::Address(ip) => ip.to_string(),
        RecordData::Cname(name) | RecordData::Ptr(name) => name.clone(),
        RecordData::Srv { port, host } => format!("{port}@{host}"),
        RecordData::Txt(text) => (*text).to_owned(),
        RecordData::Soa => "SOA".into(),
        RecordData::Ns => "NS".into(),
    };
    match answer {
        Answer::Found {
            records,
            additional,
        } => {
            let mut parts: Vec<String> = records.iter().map(format_record).collect();
            parts.extend(
                additional
                    .iter()
                    .map(|(host, ip)| format!("+{}={ip}", host.split('.').next().unwrap())),
            );
            parts.join(" ")
        }
        Answer::Negative { exists: true, zone } => format!("NODATA from {zone}"),
        Answer::Negative {
            exists: false,
            zone,
        } => format!("NXDOMAIN from {zone}"),
        Answer::NotAuthoritative => "elsewhere".into(),
    }
}

fn lookup(index: &DnsIndex, query: &str) -> String {
    let cidrs = ["10.3.0.0/16", "10.96.0.0/12", "fd00:43::/112"].map(|c| c.parse().unwrap());
    let zones = Zones {
        cidrs: cidrs.into(),
        ..Zones::default()
    };
    let (name, query_type) = query.split_once(' ').unwrap();
    let query_type = match query_type {
        "A" => QueryType::A,
        "AAAA" => QueryType::Aaaa,
        "SRV" => QueryType::Srv,
        "PTR" => QueryType::Ptr,
        "CNAME" => QueryType::Cname,
        "TXT" => QueryType::Txt,
        "SOA" => QueryType::Soa,
        "NS" => QueryType::Ns,
        "ANY" => QueryType::Any,
        _ => QueryType::Other,
    };
    format_answer(index.lookup(&zones, name, query_type))
}

/// Runs each query and compares the result with the expected answer.
fn assert_answers(index: &DnsIndex, cases: &[(&str, &str)]) {
    for (query, expected) in cases {
        assert_eq!(lookup(index, query), *expected, "{query}");
    }
}

const NODATA: &str = "NODATA from cluster.local";
const NXDOMAIN: &str = "NXDOMAIN from cluster.local";

#[test]
fn service_records_match_specification() {
    assert_answers(
        &sample_index(),
        &[
            ("dns-version.cluster.local. TXT", "1.1.0"),
            ("kubernetes.default.svc.cluster.local. A", "10.3.0.1"),
            ("kuberNETES.Default.SVC.cluster.LOCAL A", "10.3.0.1"),
            ("kubernetes.default.svc.cluster.local. AAAA", NODATA),
            ("kubernetes.default.svc.cluster.local. MX", NODATA),
            (
                "_https._tcp.kubernetes.default.svc.cluster.local. SRV",
                "443@kubernetes.default.svc.cluster.local +kubernetes=10.3.0.1",
            ),
            (
                "_dns._udp.kubernetes.default.svc.cluster.local. SRV",
                "53@kubernetes.default.svc.cluster.local +kubernetes=10.3.0.1",
            ),
            (
                "_https._udp.kubernetes.default.svc.cluster.local. SRV",
                NXDOMAIN,
            ),
            (
                "_https._tcp.kubernetes.default.svc.cluster.local. A",
                "10.3.0.1",
            ),
            ("_tcp.kubernetes.default.svc.cluster.local. SRV", NODATA),
            ("_sctp.kubernetes.default.svc.cluster.local. SRV", NXDOMAIN),
            (
                "1.0.3.10.in-addr.arpa. PTR",
                "kubernetes.default.svc.cluster.local",
            ),
            ("api.kubernetes.default.svc.cluster.local. A", "10.4.0.10"),
            ("foo.default.svc.cluster.local. A", "www.example.com"),
            ("foo.default.svc.cluster.local. CNAME", "www.example.com"),
            ("a.foo.default.svc.cluster.local. A", NXDOMAIN),
        ],
    );
}

#[test]
fn headless_service_resolves_to_its_endpoints() {
    let pet = "my-pet.headless.default.svc.cluster.local";
    let ports = format!(
        "443@10-4-0-3.headless.default.svc.cluster.local \
         443@my-pet-2.headless.default.svc.cluster.local 443@{pet} +10-4-0-3=10.4.0.3 \
         +my-pet-2=10.4.0.101 +my-pet=10.4.0.100 +my-pet=fd00::64"
    );
    assert_answers(
        &sample_index(),
        &[
            (
                "headless.default.svc.cluster.local. A",
                "10.4.0.3 10.4.0.100 10.4.0.101",
            ),
            ("headless.default.svc.cluster.local. AAAA", "fd00::64"),
            ("my-pet.headless.default.svc.cluster.local. A", "10.4.0.100"),
            (
                "my-pet-2.headless.default.svc.cluster.local. A",
                "10.4.0.101",
            ),
            ("my-pet-2.headless.default.svc.cluster.local. AAAA", NODATA),
            ("10-4-0-3.headless.default.svc.cluster.local. A", "10.4.0.3"),
            ("late.headless.default.svc.cluster.local. A", NXDOMAIN),
            (
                "_https._tcp.headless.default.svc.cluster.local. SRV",
                &ports,
            ),
            ("100.0.4.10.in-addr.arpa. PTR", pet),
            (&format!("4.6.{}d.f.ip6.arpa. PTR", "0.".repeat(28)), pet),
            // Without endpoints, neither the Service's name nor any subdomain exists.
            ("empty.default.svc.cluster.local. A", NXDOMAIN),
            ("_https._tcp.empty.default.svc.cluster.local. SRV", NXDOMAIN),
            ("_tcp.empty.default.svc.cluster.local. SRV", NXDOMAIN),
            ("early.default.svc.cluster.local. A", "10.4.0.6"),
            ("late.early.default.svc.cluster.local. A", "10.4.0.6"),
            (
                "6.0.4.10.in-addr.arpa. PTR",
                "late.early.default.svc.cluster.local",
            ),
        ],
    );
}

#[test]
fn lookup_distinguishes_nodata_from_nxdomain() {
    let deep = format!("{}kubernetes.default.svc.cluster.local. A", "a.".repeat(60));
    assert_answers(
        &sample_index(),
        &[
            ("cluster.local. SOA", "SOA"),
            ("cluster.local. NS", "NS"),
            ("cluster.local. ANY", "SOA NS"),
            ("cluster.local. A", NODATA),
            ("svc.cluster.local. A", NODATA),
            ("default.svc.cluster.local. A", NODATA),
            ("other.svc.cluster.local. A", NXDOMAIN),
            ("missing.default.svc.cluster.local. A", NXDOMAIN),
            // Names that a pod's resolver tries for `kubernetes.default` and `example.com`,
            // following its search list.
            ("kubernetes.default.default.svc.cluster.local. A", NXDOMAIN),
            ("example.com.default.svc.cluster.local. A", NXDOMAIN),
            ("example.com.cluster.local. AAAA", NXDOMAIN),
            ("a\\.b.default.svc.cluster.local. A", NXDOMAIN),
            (&deep, NXDOMAIN),
            ("10-1-2-3.default.pod.cluster.local. A", "10.1.2.3"),
            ("10-1-2-3.default.pod.cluster.local. AAAA", NODATA),
            ("fd00--1.default.pod.cluster.local. AAAA", "fd00::1"),
            ("10-1-2-300.default.pod.cluster.local. A", NXDOMAIN),
            ("web.default.pod.cluster.local. A", NXDOMAIN),
        ],
    );
}

#[test]
fn lookup_is_not_authoritative_outside_cluster_zones() {
    assert_answers(
        &sample_index(),
        &[
            ("example.com. A", "elsewhere"),
            (". NS", "elsewhere"),
            ("local. A", "elsewhere"),
            ("mycluster.local. A", "elsewhere"),
            ("1.2.0.192.in-addr.arpa. PTR", "elsewhere"),
            ("0.3.10.in-addr.arpa. PTR", "elsewhere"),
            ("1.1.1.1.1.in-addr.arpa. PTR", "elsewhere"),
            ("x.ip6.arpa. PTR", "elsewhere"),
            (
                "7.0.3.10.in-addr.arpa. PTR",
                "NXDOMAIN from 3.10.in-addr.arpa",
            ),
            ("1.0.3.10.in-addr.arpa. A", "NODATA from 3.10.in-addr.arpa"),
            (
                "100.0.4.10.in-addr.arpa. A",
                "NODATA from 100.0.4.10.in-addr.arpa",
            ),
            (
                "7.0.99.10.in-addr.arpa. PTR",
                "NXDOMAIN from 99.10.in-addr.arpa",
            ),
        ],
    );
    let zone = format!("{}3.4.0.0.0.0.d.f.ip6.arpa", "0.".repeat(20));
    assert_eq!(
        lookup(&sample_index(), &format!("7.0.0.0.{zone}. PTR")),
        format!("NXDOMAIN from {zone}")
    );
}

#[test]
fn only_the_configured_domain_is_answered() {
    let zones = Zones {
        domain: "k8s.example".into(),
        ..Zones::default()
    };
    let ask = |name| format_answer(DnsIndex::default().lookup(&zones, name, QueryType::A));
    assert_eq!(ask("a.b.svc.k8s.example."), "NXDOMAIN from k8s.example");
    assert_eq!(ask("a.b.svc.cluster.local."), ask("example.com."));
}

#[test]
fn records_follow_object_updates_and_deletions() {
    let mut index = sample_index();
    let headless = "headless.default.svc.cluster.local. A";
    // Updating a slice removes its old records.
    upsert_slice(
        &mut index,
        "default/h-1",
        "headless",
        &[("other", "10.4.0.7", true)],
    );
    upsert_slice(&mut index, "default/h-2", "headless", &[]);
    assert_answers(
        &index,
        &[
            (headless, "10.4.0.7"),
            ("100.0.4.10.in-addr.arpa. PTR", "elsewhere"),
        ],
    );
    // The slice moves to another Service.
    upsert_slice(
        &mut index,
        "default/h-1",
        "empty",
        &[("other", "10.4.0.7", true)],
    );
    assert_answers(
        &index,
        &[
            (headless, NODATA),
            ("empty.default.svc.cluster.local. A", "10.4.0.7"),
        ],
    );
    assert_answers(
        &index,
        &[(
            "7.0.4.10.in-addr.arpa. PTR",
            "other.empty.default.svc.cluster.local",
        )],
    );
    // A recreated Service picks up its existing endpoints.
    index.remove_service(&ObjectKey::new("default", "empty"));
    assert_answers(
        &index,
        &[
            ("empty.default.svc.cluster.local. A", NXDOMAIN),
            ("7.0.4.10.in-addr.arpa. PTR", "elsewhere"),
        ],
    );
    upsert_service(&mut index, "default/empty", json!({"clusterIP": "None"}));
    assert_answers(
        &index,
        &[("empty.default.svc.cluster.local. A", "10.4.0.7")],
    );
    // A Service's cluster IP changes.
    upsert_service(
        &mut index,
        "default/kubernetes",
        json!({"clusterIP": "10.3.0.2"}),
    );
    assert_answers(
        &index,
        &[
            ("kubernetes.default.svc.cluster.local. A", "10.3.0.2"),
            (
                "2.0.3.10.in-addr.arpa. PTR",
                "kubernetes.default.svc.cluster.local",
            ),
        ],
    );
    assert_answers(
        &index,
        &[(
            "1.0.3.10.in-addr.arpa. PTR",
            "NXDOMAIN from 3.10.in-addr.arpa",
        )],
    );
    // A relist drops unlisted objects, and removing all objects leaves the index empty.
    index.retain_services(&BTreeSet::from([ObjectKey::new("default", "kubernetes")]));
    assert_answers(
        &index,
        &[
            ("default.svc.cluster.local. A", NODATA),
            (headless, NXDOMAIN),
        ],
    );
    index.retain_slices(&BTreeSet::new());
    index.retain_services(&BTreeSet::new());
    assert_answers(
        &index,
        &[
            ("default.svc.cluster.local. A", NXDOMAIN),
            (
                "2.0.3.10.in-addr.arpa. PTR",
                "NXDOMAIN from 3.10.in-addr.arpa",
            ),
        ],
    );
    assert!(
        index
            .address_owners(IpAddr::from([10, 4, 0, 7]))
            .next()
            .is_none()
    );
    assert_eq!(format!("{index:?}"), format!("{:?}", DnsIndex::default()));
}

#[test]
fn checkpoint_round_trips() {
    let index = sample_index();
    let restored = DnsIndex::from_bytes(&index.to_bytes()).unwrap();
    assert_eq!(format!("{restored:?}"), format!("{index:?}"));
    assert!(DnsIndex::from_bytes(b"").is_none() && DnsIndex::from_bytes(b"{}").is_none());
}

#[test]
fn srv_query_without_a_port_name_lists_all_ports() {
    let api = "kubernetes.default.svc.cluster.local";
    let late = "late.early.default.svc.cluster.local";
    let late_ports = format!("80@{late} 443@{late} +late=10.4.0.6");
    assert_answers(
        &sample_index(),
        &[
            (
                &format!("{api} SRV"),
                &format!("53@{api} 80@{api} 443@{api} +kubernetes=10.3.0.1"),
            ),
            ("early.default.svc.cluster.local SRV", &late_ports),
            (&format!("{late} SRV"), &late_ports),
            ("empty.default.svc.cluster.local SRV", NXDOMAIN),
            (
                &format!("dns.udp.{api} SRV"),
                &format!("53@{api} +kubernetes=10.3.0.1"),
            ),
        ],
    );
}

#[test]
fn every_ready_endpoint_has_a_ptr_record() {
    let mut index = sample_index();
    let endpoints = ["10.4.0.3", "10.4.0.100", "10.3.0.1"].map(|ip| ("", ip, true));
    upsert_slice(&mut index, "default/k-2", "kubernetes", &endpoints);
    let api = "kubernetes.default.svc.cluster.local";
    let headless = "headless.default.svc.cluster.local";
    assert_answers(
        &index,
        &[
            ("9.0.4.10.in-addr.arpa PTR", &format!("10-4-0-9.{api}")),
            ("10.0.4.10.in-addr.arpa PTR", &format!("api.{api}")),
            (
                "3.0.4.10.in-addr.arpa PTR",
                &format!("10-4-0-3.{headless} 10-4-0-3.{api}"),
            ),
            ("4.0.4.10.in-addr.arpa PTR", "elsewhere"),
            // A cluster IP and an explicit hostname hide generated names.
            ("1.0.3.10.in-addr.arpa PTR", api),
            ("100.0.4.10.in-addr.arpa PTR", &format!("my-pet.{headless}")),
        ],
    );
}

#[test]
fn generated_hostname_does_not_end_with_a_hyphen() {
    let mut index = sample_index();
    upsert_slice(
        &mut index,
        "default/e-6",
        "empty",
        &[("", "fd00:1::", true)],
    );
    assert_answers(
        &index,
        &[("fd00-1--0.empty.default.svc.cluster.local AAAA", "fd00:1::")],
    );
}
