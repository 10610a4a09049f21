//! Allocates the cluster IPs and node ports of Services.

use std::net::IpAddr;

use kontiki_machinery::hash::Fnv64;
use kontiki_tree::{Value, json};

use super::allocation::{self, Allocation, Taken, Unavailable};
use super::cluster_ip::Allocator;
use super::ip_families;
use super::node_port::NodePortRange;
use crate::field::{Errors, Path, Reason};
use crate::json::{list_at, list_mut, set_at, str_at};
use crate::resource_type::ResourceType;
use crate::status::Status;

/// What determines which cluster IPs and node ports are free.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allocations<'a> {
    pub taken: &'a dyn Taken,
    /// All ServiceCIDRs.
    pub service_cidrs: &'a [&'a Value],
    pub node_ports: NodePortRange,
}

/// Returns a seed that spreads allocations but is stable for one object: FNV-1a over namespace,
/// name and UID.
fn allocation_seed(svc: &Value) -> u64 {
    let metadata = &svc["metadata"];
    let text = [
        str_at(metadata, &["namespace"]),
        "/",
        str_at(metadata, &["name"]),
        "/",
        str_at(metadata, &["uid"]),
    ];
    text.iter().fold(Fnv64::new(), Fnv64::chain).finish()
}

/// Allocates the cluster IPs and node ports of a Service, or fails if those that it requests are
/// unavailable.
pub fn allocate(
    resource_type: &ResourceType,
    svc: &mut Value,
    old: Option<&Value>,
    allocations: Allocations<'_>,
) -> Result<(), Status> {
    let mut errors = Errors::default();
    if let Some(old) = old {
        ip_families::apply_downgrade(svc, old, &mut errors);
    }
    if old.is_none() {
        (resource_type.strategy.prepare_create)(svc);
    }
    let mut validation_errors = Errors::default();
    (resource_type.strategy.validate)(svc, &mut validation_errors);
    if !validation_errors.is_empty() {
        // Skip allocation for an invalid Service, so that the client later sees the validation
        // errors and not allocation errors.
        return Ok(());
    }
    let unavailable = || Unavailable::new(allocations.taken, old);
    if str_at(svc, &["spec", "type"]) == "ExternalName" {
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            set_at(svc, &["spec", field], Value::Null);
        }
    } else {
        let allocator = Allocator::new(allocations.service_cidrs, unavailable());
        ip_families::choose(svc, &allocator.families(), &mut errors);
        if errors.is_empty() && str_at(svc, &["spec", "clusterIP"]) != "None" {
            allocate_cluster_ips(svc, old, allocator, &mut errors);
        }
    }
    allocate_node_ports(svc, old, unavailable(), allocations.node_ports, &mut errors);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(
            resource_type,
            str_at(svc, &["metadata", "name"]),
            &errors,
        ))
    }
}

/// Gives a Service one cluster IP for each of its families.
fn allocate_cluster_ips(
    svc: &mut Value,
    old: Option<&Value>,
    mut allocator: Allocator<'_>,
    errors: &mut Errors,
) {
    let is_kubernetes_service = str_at(svc, &["metadata", "namespace"]) == "default"
        && str_at(svc, &["metadata", "name"]) == "kubernetes";
    if !is_kubernetes_service {
        allocator.reserve_kubernetes_ip();
    }
    let path = Path::new("spec.clusterIPs");
    let held: Vec<IpAddr> = old.into_iter().flat_map(allocation::cluster_ips).collect();
    let mut ips = list_at(svc, &["spec", "clusterIPs"]).to_vec();
    for ip in ips.iter().filter_map(|ip| ip.as_str()?.parse().ok()) {
        if !held.contains(&ip)
            && let Some(reason) = allocator.unavailable_reason(ip)
        {
            let detail = format!("failed to allocate IP {ip}: {reason}");
            return errors.invalid(&path, json!(ips), detail);
        }
    }
    for family in ip_families::of(svc).into_iter().skip(ips.len()) {
        let Some(ip) = allocator.find_free(family, allocation_seed(svc)) else {
            let detail = "failed to allocate IP: range is full; add a ServiceCIDR";
            return errors.push(Reason::Internal, &path, Value::Null, detail);
        };
        ips.push(json!(ip));
    }
    let primary = ips.first().cloned().unwrap_or_default();
    set_at(svc, &["spec", "clusterIP"], primary);
    set_at(svc, &["spec", "clusterIPs"], json!(ips));
}

/// Returns the node ports that the Service names, with their fields.
fn requested_node_ports(svc: &Value) -> impl Iterator<Item = (Path, i64)> {
    let ports = list_at(svc, &["spec", "ports"]).iter().enumerate();
    ports
        .map(|(i, port)| {
            (
                Path::new("spec.ports").index(i).child("nodePort"),
                &port["nodePort"],
            )
        })
        .chain([(
            Path::new("spec.healthCheckNodePort"),
            &svc["spec"]["healthCheckNodePort"],
        )])
        .filter_map(|(path, number)| Some((path, number.as_i64().filter(|n| *n != 0)?)))
}

/// Validates the requested node ports and allocates the missing ones. As upstream, all protocols
/// share one node port space: a Service may use the same node port for two protocols of one port
/// number, but two Services may not share a node port.
fn allocate_node_ports(
    svc: &mut Value,
    old: Option<&Value>,
    mut used: Unavailable<'_>,
    range: NodePortRange,
    errors: &mut Errors,
) {
    let service_type = str_at(svc, &["spec", "type"]).to_string();
    let needs_node_ports = service_type == "NodePort"
        || (service_type == "LoadBalancer"
            && svc["spec"]["allocateLoadBalancerNodePorts"] != json!(false));
    let old_ports: Vec<u16> = old.into_iter().flat_map(allocation::node_ports).collect();
    let mut seed = allocation_seed(svc);
    // Reserve the requested ports first, so that dynamic allocation cannot pick one of them.
    for (path, n) in requested_node_ports(svc) {
        match u16::try_from(n).ok() {
            // A Service keeps its ports if the range changes.
            Some(n) if old_ports.contains(&n) => {}
            Some(n) if range.contains(n) && used.contains(Allocation::NodePort(n)) => {
                errors.invalid(&path, n, "provided port is already allocated")
            }
            Some(n) if range.contains(n) => {}
            _ => errors.invalid(
                &path,
                n,
                format!(
                    "provided port is not in the valid range. The range of valid ports is {range}"
                ),
            ),
        }
    }
    allocation::node_ports(svc).for_each(|port| used.reserve(Allocation::NodePort(port)));
    let find_free = |used: &Unavailable<'_>, seed| {
        range.find_free(|port| used.contains(Allocation::NodePort(port)), seed)
    };
    if !needs_node_ports || !errors.is_empty() {
        return;
    }
    let mut by_number: Vec<(i64, u16, String)> = Vec::new();
    for p in list_mut(svc, &["spec", "ports"]) {
        let number = p["port"].as_i64().unwrap_or(0);
        let protocol = str_at(p, &["protocol"]).to_string();
        let port = match p["nodePort"].as_u64().filter(|n| *n > 0) {
            Some(n) => u16::try_from(n).unwrap_or(0),
            None => {
                let shared = by_number
                    .iter()
                    .find(|(n, _, proto)| *n == number && *proto != protocol)
                    .map(|(_, port, _)| *port);
                let Some(port) = shared.or_else(|| find_free(&used, seed)) else {
                    errors.push(
                        Reason::Internal,
                        &Path::new("spec.ports"),
                        Value::Null,
                        "failed to allocate a nodePort: range is full",
                    );
                    return;
                };
                set_at(p, &["nodePort"], json!(port));
                port
            }
        };
        seed = seed.wrapping_add(1);
        used.reserve(Allocation::NodePort(port));
        by_number.push((number, port, protocol));
    }
    let is_local_policy = str_at(svc, &["spec", "externalTrafficPolicy"]) == "Local";
    if service_type == "LoadBalancer"
        && is_local_policy
        && svc["spec"]["healthCheckNodePort"].as_u64().unwrap_or(0) == 0
    {
        match find_free(&used, seed) {
            Some(port) => set_at(svc, &["spec", "healthCheckNodePort"], json!(port)),
            None => errors.push(
                Reason::Internal,
                &Path::new("spec.healthCheckNodePort"),
                Value::Null,
                "range is full",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource_table::Registry;

    const DUAL_STACK: [&str; 2] = ["10.96.0.0/16", "fd00:96::/112"];

    fn allocated(svc: Value, old: Option<&Value>, services: &[Value]) -> Result<Value, String> {
        allocated_in(&DUAL_STACK[..1], svc, old, services)
    }

    /// Runs the steps of a write that concern a Service's addresses.
    fn allocated_in(
        cidrs: &[&str],
        mut svc: Value,
        old: Option<&Value>,
        services: &[Value],
    ) -> Result<Value, String> {
        let resource_type = Registry::builtin().resource("", "v1", "services").unwrap();
        crate::defaults::network::default_service(&mut svc);
        if let Some(old) = old {
            (resource_type.strategy.prepare_update)(&mut svc, old);
        }
        let allocations = Allocations {
            taken: &services
                .iter()
                .flat_map(allocation::held_by)
                .collect::<std::collections::BTreeSet<_>>(),
            service_cidrs: &[
                &json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": cidrs}}),
            ],
            ..Allocations::default()
        };
        allocate(&resource_type, &mut svc, old, allocations).map_err(|s| s.message)?;
        let mut errors = Errors::default();
        (resource_type.strategy.validate)(&svc, &mut errors);
        if let Some(old) = old {
            (resource_type.strategy.validate_update)(&svc, old, &mut errors);
        }
        if errors.is_empty() {
            Ok(svc)
        } else {
            Err(Status::invalid(&resource_type, "", &errors).message)
        }
    }

    /// Describes the outcome as the policy, the families and the number of cluster IPs.
    fn outcome(result: Result<Value, String>) -> String {
        result.map_or_else(
            |message| message,
            |svc| {
                let spec = &svc["spec"];
                let count = list_at(spec, &["clusterIPs"]).len();
                format!("{} {} {count}", spec["ipFamilyPolicy"], spec["ipFamilies"])
                    .replace('"', "")
            },
        )
    }

    #[test]
    fn families_follow_the_policy_and_the_cluster() {
        let [v4, v6] = DUAL_STACK;
        let prefer = json!({"ipFamilyPolicy": "PreferDualStack"});
        let table: [(&[&str], Value, &str); 10] = [
            (&[v4, v6], json!({}), "SingleStack [IPv4] 1"),
            (&[v6, v4], json!({}), "SingleStack [IPv6] 1"),
            (&[v4, v6], prefer.clone(), "PreferDualStack [IPv4,IPv6] 2"),
            (&[v6], prefer, "PreferDualStack [IPv6] 1"),
            (
                &[v4, v6],
                json!({"ipFamilyPolicy": "RequireDualStack", "clusterIP": "fd00:96::5"}),
                "RequireDualStack [IPv6,IPv4] 2",
            ),
            (
                &[v6],
                json!({"clusterIP": "None"}),
                "RequireDualStack [IPv6,IPv4] 1",
            ),
            (
                &[v6],
                json!({"ipFamilyPolicy": "RequireDualStack"}),
                "for dual-stack services",
            ),
            (
                &[v6],
                json!({"ipFamilies": ["IPv4"]}),
                "not configured on this cluster",
            ),
            (
                &[v4],
                json!({"clusterIP": "fd00:96::5"}),
                "IPv6 is not configured on this cluster",
            ),
            (
                &[v4, v6],
                json!({"ipFamilies": ["IPv4", "IPv6"]}),
                "IP families are specified",
            ),
        ];
        for (cidrs, mut spec, expected) in table {
            spec["ports"] = json!([{"port": 80}]);
            let outcome = outcome(allocated_in(cidrs, svc("a", spec), None, &[]));
            assert!(
                outcome.ends_with(expected),
                "{outcome}; expected {expected}"
            );
        }
    }

    #[test]
    fn secondary_family_is_added_and_released_through_the_policy() {
        let update = |old: &Value, field: &str, value: Value| {
            let mut new = old.clone();
            new["spec"][field] = value;
            allocated_in(&DUAL_STACK, new, Some(old), std::slice::from_ref(old))
        };
        let new = svc("a", json!({"ports": [{"port": 80}]}));
        let single = allocated_in(&DUAL_STACK, new, None, &[]).unwrap();
        let dual = update(&single, "ipFamilyPolicy", json!("RequireDualStack")).unwrap();
        assert_eq!(outcome(Ok(dual.clone())), "RequireDualStack [IPv4,IPv6] 2");
        assert_eq!(
            update(&dual, "ipFamilyPolicy", json!("SingleStack")),
            Ok(single.clone())
        );

        let primary = &single["spec"]["clusterIP"];
        for (field, value, expected) in [
            (
                "clusterIPs",
                json!([primary]),
                "to release the secondary cluster IP",
            ),
            (
                "clusterIPs",
                json!([primary, "fd00:96::7"]),
                "may not change once set",
            ),
            (
                "ipFamilies",
                json!(["IPv4"]),
                "to release the secondary IP family",
            ),
        ] {
            let outcome = outcome(update(&dual, field, value));
            assert!(
                outcome.ends_with(expected),
                "{outcome}; expected {expected}"
            );
        }
        let taken = svc(
            "b",
            json!({"clusterIP": dual["spec"]["clusterIPs"][1], "ports": [{"port": 80}]}),
        );
        assert!(
            outcome(allocated_in(&DUAL_STACK, taken, None, &[dual])).ends_with("already allocated")
        );
    }

    fn svc(name: &str, spec: Value) -> Value {
        json!({"metadata": {"name": name, "namespace": "ns", "uid": name}, "spec": spec})
    }

    #[test]
    fn a_service_keeps_a_node_port_outside_the_range() {
        let spec = json!({"type": "NodePort", "ports": [{"port": 80}]});
        let mut old = allocated(svc("a", spec), None, &[]).unwrap();
        old["spec"]["ports"][0]["nodePort"] = json!(8080);
        let updated = allocated(old.clone(), Some(&old), &[]).unwrap();
        assert_eq!(updated["spec"]["ports"][0]["nodePort"], 8080);
    }

    #[test]
    fn a_requested_health_check_port_must_be_free_and_in_the_range() {
        let spec = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30111}]});
        let other = allocated(svc("a", spec), None, &[]).unwrap();
        for (port, expected) in [(30111, "already allocated"), (80, "not in the valid range")] {
            let spec = json!({
                "type": "LoadBalancer",
                "externalTrafficPolicy": "Local",
                "healthCheckNodePort": port,
                "ports": [{"port": 80}],
            });
            let error = allocated(svc("b", spec), None, std::slice::from_ref(&other)).unwrap_err();
            assert!(
                error.contains("spec.healthCheckNodePort") && error.contains(expected),
                "{error}"
            );
        }
    }

    #[test]
    fn cluster_ips_are_not_shared_between_services() {
        let a = allocated(svc("a", json!({"ports": [{"port": 80}]})), None, &[]).unwrap();
        let ip = str_at(&a, &["spec", "clusterIP"]).to_string();
        assert!(
            ip.starts_with("10.96.")
                && a["spec"]["clusterIPs"] == json!([ip])
                && a["spec"]["ipFamilyPolicy"] == "SingleStack"
        );
        let duplicate = allocated(
            svc("b", json!({"clusterIP": ip, "ports": [{"port": 80}]})),
            None,
            std::slice::from_ref(&a),
        )
        .unwrap_err();
        assert!(
            duplicate.ends_with(&format!(
                "failed to allocate IP {ip}: provided IP is already allocated"
            )),
            "{duplicate}"
        );
        let out_of_range = allocated(
            svc(
                "b",
                json!({"clusterIP": "10.97.0.1", "ports": [{"port": 80}]}),
            ),
            None,
            &[],
        )
        .unwrap_err();
        assert!(
            out_of_range.ends_with("the provided network does not match the current range"),
            "{out_of_range}"
        );
        let first = allocated(
            svc(
                "b",
                json!({"clusterIP": "10.96.0.1", "ports": [{"port": 80}]}),
            ),
            None,
            &[],
        )
        .unwrap_err();
        assert!(
            first.contains("already allocated"),
            "the first address is reserved for the kubernetes Service: {first}"
        );
        // An update keeps the Service's cluster IP.
        assert_eq!(
            allocated(a.clone(), Some(&a), std::slice::from_ref(&a)).unwrap(),
            a
        );
        let headless = allocated(
            svc("h", json!({"clusterIP": "None", "selector": {"a": "b"}})),
            None,
            &[],
        )
        .unwrap();
        assert_eq!(headless["spec"]["clusterIPs"], json!(["None"]));
        let external_name = allocated(
            svc("e", json!({"type": "ExternalName", "externalName": "x.y"})),
            None,
            &[],
        )
        .unwrap();
        assert!(external_name["spec"].get("clusterIP").is_none());
    }

    #[test]
    fn node_ports_are_not_shared_between_services() {
        let spec = json!({
            "type": "NodePort",
            "ports": [{ "name": "a", "port": 80, "nodePort": 30111 }, { "name": "b", "port": 81 }],
        });
        let a = allocated(svc("a", spec.clone()), None, &[]).unwrap();
        let allocated_port = a["spec"]["ports"][1]["nodePort"].as_u64().unwrap();
        assert!(
            allocated_port != 30111 && NodePortRange::default().contains(allocated_port as u16)
        );
        let taken = allocated(svc("b", spec), None, std::slice::from_ref(&a)).unwrap_err();
        assert!(
            taken.contains(
                "spec.ports[0].nodePort: Invalid value: 30111: provided port is already allocated"
            ),
            "{taken}"
        );
        let out_of_range = allocated(
            svc(
                "b",
                json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 80}]}),
            ),
            None,
            &[],
        )
        .unwrap_err();
        assert!(
            out_of_range.contains("The range of valid ports is 30000-32767"),
            "{out_of_range}"
        );
        // The same port number over two protocols shares its node port.
        let both = json!({
            "type": "NodePort",
            "ports": [{ "name": "t", "port": 53 }, { "name": "u", "port": 53, "protocol": "UDP" }],
        });
        let both = allocated(svc("c", both), None, &[a]).unwrap();
        assert_eq!(
            both["spec"]["ports"][0]["nodePort"],
            both["spec"]["ports"][1]["nodePort"]
        );
    }

    #[test]
    fn new_service_cannot_take_an_address_by_naming_its_holders_uid() {
        let service = |name: &str| {
            json!({
                "metadata": {"name": name, "namespace": "default", "uid": "same"},
                "spec": {"clusterIP": "10.96.0.20", "ports": [{"port": 80}]},
            })
        };
        let result = allocated_in(
            &["10.96.0.0/16"],
            service("second"),
            None,
            &[service("first")],
        );
        assert!(
            result
                .unwrap_err()
                .contains("provided IP is already allocated")
        );
    }
}
