//! Releases the objects that k3s's built-in controllers hold. Nothing would remove their finalizers
//! after the migration, so they could never be deleted.

use std::collections::BTreeSet;

use kontiki_client::json::str_at;
use serde_json::{Value, json};

const NODE_FINALIZERS: &[&str] = &[
    "wrangler.cattle.io/node",
    "wrangler.cattle.io/managed-etcd-controller",
];
const HELM_FINALIZERS: &[&str] = &[
    "wrangler.cattle.io/on-helm-chart-remove",
    "wrangler.cattle.io/helm-controller",
];
const SERVICE_FINALIZERS: &[&str] = &[
    "service.kubernetes.io/load-balancer-cleanup",
    "svccontroller.k3s.cattle.io/daemonset",
];

/// Must be given the objects in the order of their keys, which has DaemonSets before Services.
#[derive(Default)]
pub(super) struct K3sObjects {
    /// The namespaces and names of the Services that have a DaemonSet of k3s's ServiceLB.
    served: BTreeSet<(String, String)>,
}

impl K3sObjects {
    pub(super) fn release(&mut self, resource: &str, object: &mut Value) {
        let meta = |field| str_at(object, &["metadata", field]).to_owned();
        let finalizers = match resource {
            "daemonsets.apps" => {
                let label = |name| str_at(object, &["metadata", "labels", name]).to_owned();
                self.served.insert((
                    label("svccontroller.k3s.cattle.io/svcnamespace"),
                    label("svccontroller.k3s.cattle.io/svcname"),
                ));
                return;
            }
            "nodes" => NODE_FINALIZERS,
            "helmcharts.helm.cattle.io" => HELM_FINALIZERS,
            "services" if self.served.contains(&(meta("namespace"), meta("name"))) => {
                // The built-in load balancer leaves a Service alone that has another's addresses.
                object["status"] = json!({"loadBalancer": {}});
                SERVICE_FINALIZERS
            }
            _ => return,
        };
        if let Some(Value::Array(list)) = object.pointer_mut("/metadata/finalizers") {
            list.retain(|finalizer| finalizers.iter().all(|own| finalizer != own));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_k3s_holds_is_released() {
        let mut k3s = K3sObjects::default();
        let mut release = |resource, mut object| {
            k3s.release(resource, &mut object);
            object
        };
        let node = json!({"metadata": {"finalizers": [NODE_FINALIZERS[0], "example.com/x"]}});
        assert_eq!(
            release("nodes", node)["metadata"]["finalizers"],
            json!(["example.com/x"])
        );

        let labels = json!({
            "svccontroller.k3s.cattle.io/svcnamespace": "a",
            "svccontroller.k3s.cattle.io/svcname": "traefik",
        });
        release("daemonsets.apps", json!({"metadata": {"labels": labels}}));
        let service = |name| {
            json!({
                "metadata": {"namespace": "a", "name": name, "finalizers": [SERVICE_FINALIZERS[0]]},
                "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
            })
        };
        assert_eq!(release("services", service("cloud")), service("cloud"));
        let released = release("services", service("traefik"));
        assert_eq!(released["metadata"]["finalizers"], json!([]));
        assert_eq!(released["status"]["loadBalancer"], json!({}));
    }
}
