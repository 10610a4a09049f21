//! The Kubernetes objects of each [`Workload`].

use kontiki_control::controllers::storage::fencing::DETACH_FENCES_ANNOTATION;
use kontiki_control::failover::ANNOTATION;
use kontiki_experiment::crd;
use kontiki_node::runtime::hollow::behaviour;
use serde_json::{Value, json};

use super::mounts::{CREDENTIAL_FILE, TOKEN_FILE};
use super::signer::SIGNER_NAME;
use crate::check::kube::devices::EXTENDED_RESOURCE;
use crate::sim::schedule::workload::Workload;

/// The number of ConfigMaps in [`Workload::Transactions`].
pub const TRANSACTION_SIZE: u64 = 5;

/// The number of Services in [`Workload::Addresses`], and the range that has just enough addresses.
pub const LOAD_BALANCERS: u64 = 4;
pub const LOAD_BALANCER_RANGE: &str = "10.0.0.200/30";

/// The number of unschedulable pods in [`Workload::Backlog`].
const BACKLOG_SIZE: usize = 30;

/// The name of the ConfigMap of [`Workload::Mounts`] that is periodically deleted and recreated.
pub const FLAKY_CONFIG_MAP: &str = "flaky";

/// The key of the `NoExecute` device taint that the claims of [`Workload::Devices`] tolerate.
pub const TOLERATED_TAINT: &str = "tolerated";

/// The CSI drivers of [`Workload::Writers`], each with the failover lease of its pods. The lease of
/// 60 s outlasts the 40 s after which the pods of a deleted Node are garbage-collected.
const WRITER_DRIVERS: [(&str, Option<&str>); 3] = [
    ("shared", None),
    ("fencing", Some("60")),
    ("not-fencing", Some("10")),
];

impl Workload {
    /// Returns the initial objects in creation order. The tenant changes the last one.
    pub fn objects(self) -> Vec<Value> {
        let name = self.name();
        let selector = json!({ "matchLabels": { "app": name } });
        let mut spec = json!({ "selector": selector, "template": self.template() });
        let mut initial =
            vec![json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } })];
        match self {
            Self::Front => {
                spec["replicas"] = json!(3);
                let pdb = self.object(
                    "policy/v1",
                    "PodDisruptionBudget",
                    json!({ "selector": selector, "minAvailable": 2 }),
                );
                initial.extend([
                    self.service(false),
                    self.service(true),
                    pdb,
                    self.object("apps/v1", "Deployment", spec),
                ]);
            }
            Self::Addresses => {
                spec["replicas"] = json!(1);
                initial.extend((0..LOAD_BALANCERS).map(|index| self.load_balancer(index)));
                initial.push(self.object("apps/v1", "Deployment", spec));
            }
            Self::Fenced => {
                (spec["replicas"], spec["podManagementPolicy"]) = (json!(3), json!("Parallel"));
                spec["template"]["metadata"]["annotations"][ANNOTATION] = json!("10");
                initial.push(self.object("apps/v1", "StatefulSet", spec));
            }
            Self::Disks => {
                let pvc = json!({
                    "accessModes": ["ReadWriteOnce"],
                    "resources": { "requests": { "storage": "1Gi" } },
                });
                (spec["replicas"], spec["volumeClaimTemplates"]) = (
                    json!(2),
                    json!([{ "metadata": { "name": "data" }, "spec": pvc }]),
                );
                initial.push(self.object("apps/v1", "StatefulSet", spec));
            }
            Self::Experiments => {
                spec["replicas"] = json!(3);
                spec["podManagementPolicy"] = json!("Parallel");
                initial.push(self.object("apps/v1", "StatefulSet", spec));
            }
            Self::Daemon => initial.push(self.object("apps/v1", "DaemonSet", spec)),
            Self::Batch => {
                let mut job = json!({ "template": self.template() });
                job["template"]["spec"]["restartPolicy"] = json!("OnFailure");
                // The CronJob's first run never ends, so a second one must not start.
                let cron = json!({
                    "schedule": "@every 5s",
                    "concurrencyPolicy": "Forbid",
                    "jobTemplate": { "spec": job },
                });
                (job["completions"], job["parallelism"]) = (json!(3), json!(2));
                job["template"]["spec"]["containers"][0]["args"] = json!(["sleep", "1"]);
                initial.extend([
                    self.object("batch/v1", "CronJob", cron),
                    self.object("batch/v1", "Job", job),
                ]);
            }
            Self::Quota => {
                initial.push(self.object("v1", "ResourceQuota", json!({ "hard": { "pods": "2" } })))
            }
            Self::Guard | Self::Deadlines | Self::Backlog | Self::Reaper => {}
            Self::Writers => initial.extend(self.writer_objects()),
            Self::Transactions => initial.extend(
                (0..TRANSACTION_SIZE).map(|index| self.config_map(&format!("part-{index}"))),
            ),
            Self::Rogue => initial.extend([self.config_map(&name), self.gated_pod(&name)]),
            Self::Mounts => initial.extend(self.mount_objects()),
            Self::Devices => {
                spec["replicas"] = json!(3);
                spec["template"]["spec"]["resourceClaims"] =
                    json!([{ "name": "one", "resourceClaimTemplateName": name }]);
                initial.extend(self.device_objects());
                initial.extend([
                    self.device_taint_rule(),
                    self.extended_resource_deployment(),
                    self.object("apps/v1", "Deployment", spec),
                ]);
            }
        }
        initial
    }

    /// Returns three writers for each driver, which are spread over the nodes.
    fn writer_objects(self) -> Vec<Value> {
        let mut objects = Vec::new();
        for (driver, lease) in WRITER_DRIVERS {
            let mut object = self.object("storage.k8s.io/v1", "CSIDriver", json!({}));
            let fences = (driver == "fencing").to_string();
            object["metadata"] =
                json!({ "name": driver, "annotations": { DETACH_FENCES_ANNOTATION: fences } });
            objects.push(object);
            objects.extend((0..3).flat_map(|index| self.writer(driver, lease, index)));
        }
        objects
    }

    /// Returns a PV, its PVC, and the owner of its one pod: a StatefulSet if the pod has a `lease`,
    /// and otherwise a Deployment with a Service.
    fn writer(self, driver: &str, lease: Option<&str>, index: u8) -> Vec<Value> {
        let name = format!("{driver}-{index}");
        let named = |api_version, kind, spec| {
            let mut object = self.object(api_version, kind, spec);
            object["metadata"]["name"] = json!(name);
            object
        };
        let modes = [lease.map_or("ReadWriteMany", |_| "ReadWriteOnce")];
        let size = json!({ "storage": "1Gi" });
        let csi = json!({ "driver": driver, "volumeHandle": name });
        let pv = json!({ "accessModes": modes, "capacity": size, "csi": csi });
        let mut pv = named("v1", "PersistentVolume", pv);
        pv["metadata"] = json!({ "name": name });
        let pvc = json!({
            "accessModes": modes,
            "resources": { "requests": size },
            "storageClassName": "",
            "volumeName": name,
        });
        let labels = json!({ "app": name, "driver": driver });
        let mut template = self.template();
        template["metadata"]["labels"] = labels.clone();
        template["spec"]["volumes"] =
            json!([{ "name": "data", "persistentVolumeClaim": { "claimName": name } }]);
        template["spec"]["topologySpreadConstraints"] = json!([{
            "labelSelector": { "matchLabels": { "driver": driver } },
            "maxSkew": 1,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "ScheduleAnyway",
        }]);
        let mut spec = json!({ "selector": { "matchLabels": labels }, "template": template });
        let mut objects = vec![pv, named("v1", "PersistentVolumeClaim", pvc)];
        if let Some(lease) = lease {
            spec["template"]["metadata"]["annotations"][ANNOTATION] = json!(lease);
            objects.push(named("apps/v1", "StatefulSet", spec));
        } else {
            let service = json!({ "selector": labels, "ports": [{ "port": 80 }] });
            objects.push(named("v1", "Service", service));
            objects.push(named("apps/v1", "Deployment", spec));
        }
        objects
    }

    /// Returns the DeviceTaintRule of [`Self::Devices`] in its initial state, a dry run.
    pub fn device_taint_rule(self) -> Value {
        let spec = json!({ "deviceSelector": {}, "taint": { "key": "broken", "effect": "None" } });
        let mut rule = self.object("resource.k8s.io/v1", "DeviceTaintRule", spec);
        rule["metadata"] = json!({ "name": self.name() });
        rule
    }

    /// Returns a Deployment of two pods that each request one device as an extended resource.
    fn extended_resource_deployment(self) -> Value {
        let labels = json!({ "app": "extended" });
        let mut template = self.template();
        template["metadata"]["labels"] = labels.clone();
        template["spec"]["containers"][0]["resources"] =
            json!({ "limits": { EXTENDED_RESOURCE: "1" } });
        let spec =
            json!({ "replicas": 2, "selector": { "matchLabels": labels }, "template": template });
        let mut deployment = self.object("apps/v1", "Deployment", spec);
        deployment["metadata"]["name"] = json!("extended");
        deployment
    }

    /// Returns seven devices that every node can access, a DeviceClass that excludes one of them,
    /// and a template that claims one.
    fn device_objects(self) -> [Value; 3] {
        let name = self.name();
        let driver = "sim.kontiki.dev";
        let devices = [0, 1, 2, 3, 4, 5, 6].map(
            |n| json!({ "name": format!("d{n}"), "attributes": { "works": { "bool": n > 0 } } }),
        );
        let pool = json!({ "name": name, "generation": 1, "resourceSliceCount": 1 });
        let selectors =
            json!([{ "cel": { "expression": format!("device.attributes['{driver}'].works") } }]);
        let toleration =
            json!({ "key": TOLERATED_TAINT, "operator": "Exists", "effect": "NoExecute" });
        let request = json!({ "deviceClassName": name, "tolerations": [toleration] });
        [
            (
                "ResourceSlice",
                json!({
                    "driver": driver,
                    "pool": pool,
                    "allNodes": true,
                    "devices": devices,
                }),
            ),
            (
                "DeviceClass",
                json!({ "selectors": selectors, "extendedResourceName": EXTENDED_RESOURCE }),
            ),
            (
                "ResourceClaimTemplate",
                json!({
                    "spec": {
                        "devices": {
                            "requests": [{ "name": "one", "exactly": request }],
                        },
                    },
                }),
            ),
        ]
        .map(|(kind, spec)| {
            let mut object = self.object("resource.k8s.io/v1", kind, spec);
            object["metadata"]["namespace"] = json!(kind.ends_with("Template").then_some(&name));
            object
        })
    }

    /// Returns a pod and the objects that it mounts. Its first volume fails periodically, which
    /// must not block updates of the others.
    fn mount_objects(self) -> [Value; 5] {
        let name = self.name();
        let mut pod = self.object("v1", "Pod", self.template()["spec"].take());
        let volumes = [
            json!({ "name": "flaky", "configMap": { "name": FLAKY_CONFIG_MAP } }),
            json!({ "name": "config", "configMap": { "name": name } }),
            json!({ "name": "secret", "secret": { "secretName": name } }),
            json!({
                "name": "token",
                "projected": {
                    "sources": [{
                        "serviceAccountToken": { "path": TOKEN_FILE, "expirationSeconds": 600 },
                    }],
                },
            }),
        ];
        let mount = |volume: &Value| {
            json!({
                "name": volume["name"],
                "mountPath": format!("/{}", volume["name"].as_str().unwrap_or_default()),
            })
        };
        pod["spec"]["containers"][0]["volumeMounts"] = volumes.iter().map(mount).collect();
        pod["spec"]["volumes"] = json!(volumes);
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": name, "namespace": name },
            "stringData": { "turn": "none" },
        });
        [
            self.config_map(FLAKY_CONFIG_MAP),
            self.config_map(&name),
            secret,
            self.pod_with_certificate(),
            pod,
        ]
    }

    fn pod_with_certificate(self) -> Value {
        let mut pod = self.object("v1", "Pod", self.template()["spec"].take());
        let source = json!({
            "signerName": SIGNER_NAME,
            "keyType": "ED25519",
            "credentialBundlePath": CREDENTIAL_FILE,
        });
        pod["metadata"]["name"] = json!("with-certificate");
        pod["spec"]["volumes"] =
            json!([{ "name": "tls", "projected": { "sources": [{ "podCertificate": source }] } }]);
        pod["spec"]["containers"][0]["volumeMounts"] =
            json!([{ "name": "tls", "mountPath": "/tls" }]);
        pod
    }

    /// Returns a ConfigMap in the workload's namespace.
    pub fn config_map(self, name: &str) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": name, "namespace": self.name() },
            "data": { "turn": "none" },
        })
    }

    /// Returns a pod that exceeds its deadline after 2 s, and whose container then takes 2.5 s to
    /// stop.
    pub fn slow_pod(self, name: &str) -> Value {
        let mut pod = self.object("v1", "Pod", self.template()["spec"].take());
        pod["metadata"]["name"] = json!(name);
        pod["metadata"]["annotations"][format!("{}{}", behaviour::PREFIX, behaviour::STOP_MS)] =
            json!("2500");
        pod["spec"]["activeDeadlineSeconds"] = json!(2);
        pod["spec"]["terminationGracePeriodSeconds"] = json!(3);
        pod
    }

    /// Returns the pods of [`Self::Backlog`]. The one that fits is last, both in order and by name.
    pub fn backlog_pods(self) -> Vec<Value> {
        let pod = |name: String, requests: Value| {
            let mut pod = self.object("v1", "Pod", self.template()["spec"].take());
            pod["metadata"]["name"] = json!(name);
            pod["spec"]["containers"][0]["resources"] = requests;
            pod
        };
        let large = (0..BACKLOG_SIZE).map(|index| {
            pod(
                format!("large-{index}"),
                json!({ "requests": { "cpu": "64" } }),
            )
        });
        large.chain([pod("small".into(), json!({}))]).collect()
    }

    /// Returns the collection and the object of an experiment on the workload's pods. Every third
    /// one drains a node.
    pub fn experiment(self, turn: u64) -> (String, Value) {
        let name = self.name();
        let pods = json!({ "pods": { "namespace": name } });
        let client = json!({ "client": { "namespace": name, "serviceaccount": "default" } });
        let (kind, namespace, schedule) = if turn % 3 == 1 {
            let drain = json!({ "fault": "node-drain", "where": pods, "for": "2s" });
            ("ClusterExperiment", None, json!([drain]))
        } else {
            let delete = json!({ "fault": "pod-delete", "where": pods, "when": { "at": "1s" } });
            let reject = json!({ "fault": "api-error", "where": client, "for": "2s" });
            ("Experiment", Some(name.as_str()), json!([delete, reject]))
        };
        let object = json!({
            "apiVersion": format!("{}/{}", crd::GROUP, crd::VERSION),
            "kind": kind,
            "metadata": { "name": format!("e{turn}") },
            "spec": { "schedule": schedule },
        });
        (crd::collection_path(namespace), object)
    }

    /// Returns a Service that selects the workload's pods.
    pub fn service(self, headless: bool) -> Value {
        let mut service = self.object(
            "v1",
            "Service",
            json!({ "selector": { "app": self.name() }, "ports": [{ "port": 80 }] }),
        );
        if headless {
            (service["metadata"]["name"], service["spec"]["clusterIP"]) =
                (json!("each"), json!("None"));
        }
        service
    }

    /// Returns one of the Services of [`Self::Addresses`]. Every second one has a local policy.
    pub fn load_balancer(self, index: u64) -> Value {
        let mut service = self.service(false);
        service["metadata"]["name"] = json!(format!("balancer-{index}"));
        service["spec"]["type"] = json!("LoadBalancer");
        if index.is_multiple_of(2) {
            service["spec"]["externalTrafficPolicy"] = json!("Local");
        }
        service
    }

    /// Returns a pod that is stored but never scheduled, because of its scheduling gate. It
    /// violates the `baseline` Pod Security level.
    pub fn gated_pod(self, name: &str) -> Value {
        let mut pod = self.object("v1", "Pod", self.template()["spec"].take());
        pod["metadata"]["name"] = json!(name);
        (pod["spec"]["schedulingGates"], pod["spec"]["hostPID"]) =
            (json!([{ "name": "never" }]), json!(true));
        pod
    }

    fn object(self, api_version: &str, kind: &str, spec: Value) -> Value {
        json!({
            "apiVersion": api_version,
            "kind": kind,
            "metadata": { "name": self.name(), "namespace": self.name() },
            "spec": spec,
        })
    }

    fn template(self) -> Value {
        let containers = json!([{ "name": "main", "image": "kontiki.dev/demo:1" }]);
        let spec = json!({
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "containers": containers,
        });
        json!({ "metadata": { "labels": { "app": self.name() } }, "spec": spec })
    }
}
