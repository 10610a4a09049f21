//! Every field of a pod has a row that says where it is honoured. A field without a row, or whose row names a file that does not know it,
//! fails the tests: nothing that a pod asks for may be accepted and then forgotten.

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Lifecycle, PodSecurityContext, PodSpec, SecurityContext, VolumeMount};
use serde::de::{DeserializeOwned, Visitor};
use serde::forward_to_deserialize_any;

/// What becomes of a field.
enum By {
    /// This file acts on it, or refuses pods that have it.
    File(&'static str),
    /// It changes nothing here, for this reason.
    Nobody(&'static str),
}
use By::{File, Nobody};

const DECIDE: By = File("agents/node/src/lifecycle/decide.rs");
const CONFIG: By = File("agents/node/src/container_config.rs");
const SECURITY: By = File("agents/node/src/security.rs");
const LAUNCH: By = File("agents/node/src/launch.rs");
const PULL: By = File("agents/node/src/pull.rs");
const ENV: By = File("agents/node/src/env.rs");
const DNS: By = File("agents/node/src/dns.rs");
const VOLUMES: By = File("agents/node/src/volumes/prepare.rs");
const MOUNTS: By = File("agents/node/src/volumes/mounts.rs");
const PROBE: By = File("agents/node/src/lifecycle/probe.rs");
const POLICY: By = File("agents/node/src/lifecycle/policy.rs");
const RESOURCES: By = File("agents/node/src/lifecycle/resources.rs");
const SCHEDULE: By = File("agents/control/src/schedule/pending.rs");
const FILTER: By = File("agents/control/src/schedule/filter.rs");
const ADMIT: By = File("apiserver/registry/src/admit/pod.rs");

#[rustfmt::skip]
const POD_SPEC: &[(&str, By)] = &[
    ("activeDeadlineSeconds", DECIDE),
    ("affinity", FILTER),
    ("automountServiceAccountToken", ADMIT),
    ("containers", DECIDE),
    ("dnsConfig", DNS),
    ("dnsPolicy", DNS),
    ("enableServiceLinks", ENV),
    ("ephemeralContainers", File("agents/node/src/lifecycle/ephemeral.rs")),
    ("hostAliases", LAUNCH),
    ("hostIPC", SECURITY),
    ("hostNetwork", SECURITY),
    ("hostPID", SECURITY),
    ("hostUsers", File("agents/node/src/work.rs")),
    ("hostname", CONFIG),
    ("hostnameOverride", CONFIG),
    ("imagePullSecrets", PULL),
    ("initContainers", DECIDE),
    ("nodeName", File("agents/control/src/meta.rs")),
    ("nodeSelector", FILTER),
    ("os", File("agents/node/src/lifecycle/admission.rs")),
    ("overhead", CONFIG),
    ("preemptionPolicy", File("apiserver/registry/src/admit/priority.rs")),
    ("priority", SCHEDULE),
    ("priorityClassName", ADMIT),
    ("readinessGates", File("agents/node/src/lifecycle/conditions.rs")),
    ("resourceClaims", File("agents/control/src/controllers/device/words.rs")),
    ("resources", RESOURCES),
    ("restartPolicy", POLICY),
    ("runtimeClassName", File("agents/node/src/work.rs")),
    ("schedulerName", SCHEDULE),
    ("schedulingGates", SCHEDULE),
    ("schedulingGroup", SECURITY),
    ("securityContext", SECURITY),
    ("serviceAccount", File("apiserver/registry/src/defaults/pod.rs")),
    ("serviceAccountName", File("agents/node/src/volumes/token.rs")),
    ("setHostnameAsFQDN", CONFIG),
    ("shareProcessNamespace", SECURITY),
    ("subdomain", CONFIG),
    ("terminationGracePeriodSeconds", File("agents/node/src/lifecycle/mod.rs")),
    ("tolerations", FILTER),
    ("topologySpreadConstraints", File("agents/control/src/schedule/affinity.rs")),
    ("volumes", VOLUMES),
];

#[rustfmt::skip]
const CONTAINER: &[(&str, By)] = &[
    ("args", CONFIG),
    ("command", CONFIG),
    ("env", ENV),
    ("envFrom", ENV),
    ("image", PULL),
    ("imagePullPolicy", PULL),
    ("lifecycle", LAUNCH),
    ("livenessProbe", PROBE),
    ("name", CONFIG),
    ("ports", CONFIG),
    ("readinessProbe", PROBE),
    ("resizePolicy", File("agents/node/src/lifecycle/resize.rs")),
    ("resources", RESOURCES),
    ("restartPolicy", POLICY),
    ("restartPolicyRules", POLICY),
    ("securityContext", SECURITY),
    ("startupProbe", PROBE),
    ("stdin", CONFIG),
    ("stdinOnce", CONFIG),
    ("terminationMessagePath", LAUNCH),
    ("terminationMessagePolicy", CONFIG),
    ("tty", CONFIG),
    ("volumeDevices", MOUNTS),
    ("volumeMounts", MOUNTS),
    ("workingDir", CONFIG),
];

const EPHEMERAL: &[(&str, By)] = &[("targetContainerName", File("agents/node/src/lifecycle/ephemeral.rs"))];

#[rustfmt::skip]
const LIFECYCLE: &[(&str, By)] = &[
    ("postStart", LAUNCH),
    ("preStop", File("agents/node/src/work.rs")),
    ("stopSignal", CONFIG),
];

#[rustfmt::skip]
const SECURITY_CONTEXT: &[(&str, By)] = &[
    ("allowPrivilegeEscalation", SECURITY),
    ("appArmorProfile", SECURITY),
    ("capabilities", SECURITY),
    ("privileged", SECURITY),
    ("procMount", SECURITY),
    ("readOnlyRootFilesystem", SECURITY),
    ("runAsGroup", SECURITY),
    ("runAsNonRoot", CONFIG),
    ("runAsUser", SECURITY),
    ("seLinuxOptions", SECURITY),
    ("seccompProfile", SECURITY),
    ("windowsOptions", SECURITY),
];

#[rustfmt::skip]
const POD_SECURITY_CONTEXT: &[(&str, By)] = &[
    ("appArmorProfile", SECURITY),
    ("fsGroup", VOLUMES),
    ("fsGroupChangePolicy", File("agents/node/src/volumes/ownership.rs")),
    ("runAsGroup", SECURITY),
    ("runAsNonRoot", CONFIG),
    ("runAsUser", SECURITY),
    ("seLinuxChangePolicy", Nobody("the runtime labels file by file, which always works; the other way is only quicker")),
    ("seLinuxOptions", SECURITY),
    ("seccompProfile", SECURITY),
    ("supplementalGroups", SECURITY),
    ("supplementalGroupsPolicy", SECURITY),
    ("sysctls", CONFIG),
    ("windowsOptions", SECURITY),
];

#[rustfmt::skip]
const VOLUME_MOUNT: &[(&str, By)] = &[
    ("mountPath", MOUNTS),
    ("mountPropagation", MOUNTS),
    ("name", MOUNTS),
    ("readOnly", MOUNTS),
    ("recursiveReadOnly", SECURITY),
    ("subPath", MOUNTS),
    ("subPathExpr", MOUNTS),
];

/// Asks a type for its fields: a struct names them to whoever it is read from.
struct Fields(Vec<&'static str>);

impl<'de> serde::Deserializer<'de> for &mut Fields {
    type Error = serde::de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde::de::Error::custom("only structs have fields"))
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &'static str, fields: &'static [&'static str], _: V) -> Result<V::Value, Self::Error> {
        self.0 = fields.to_vec();
        Err(serde::de::Error::custom("that is all"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct seq tuple
        tuple_struct map enum identifier ignored_any
    }
}

fn fields<T: DeserializeOwned>() -> Vec<&'static str> {
    let mut fields = Fields(Vec::new());
    drop(T::deserialize(&mut fields));
    fields.0
}

/// `hostUsers` as Rust has it: `host_users`.
fn snake(name: &str) -> String {
    let mut out = String::new();
    for (i, c) in name.char_indices() {
        let begins = c.is_uppercase() && !name[..i].ends_with(char::is_uppercase);
        if begins && i > 0 {
            out.push('_');
        }
        out.extend(c.to_lowercase());
    }
    out
}

#[test]
fn every_field_of_a_pod_is_somebodys() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let with = |more: &'static [(&str, By)]| CONTAINER.iter().chain(more).collect::<Vec<_>>();
    let only = |table: &'static [(&str, By)]| table.iter().collect::<Vec<_>>();
    let tables = [
        ("PodSpec", fields::<PodSpec>(), only(POD_SPEC)),
        ("Container", fields::<Container>(), only(CONTAINER)),
        ("EphemeralContainer", fields::<EphemeralContainer>(), with(EPHEMERAL)),
        ("Lifecycle", fields::<Lifecycle>(), only(LIFECYCLE)),
        ("SecurityContext", fields::<SecurityContext>(), only(SECURITY_CONTEXT)),
        ("PodSecurityContext", fields::<PodSecurityContext>(), only(POD_SECURITY_CONTEXT)),
        ("VolumeMount", fields::<VolumeMount>(), only(VOLUME_MOUNT)),
    ];
    for (kind, fields, table) in tables {
        assert!(!fields.is_empty(), "{kind}");
        for field in &fields {
            assert!(table.iter().any(|(name, _)| name == field), "{kind}.{field}: nobody honours it, and nobody refuses it");
        }
        for (name, by) in table {
            assert!(fields.contains(name), "{kind}.{name} is no field");
            let path = match by {
                File(path) => path,
                Nobody(why) => {
                    assert!(why.len() > 20, "{kind}.{name}");
                    continue;
                }
            };
            let code = std::fs::read_to_string(format!("{root}/{path}")).unwrap_or_else(|e| panic!("{path}: {e}"));
            let known = [(*name).to_owned(), snake(name)]
                .iter()
                .any(|word| code.split(|c: char| !c.is_alphanumeric() && c != '_').any(|w| w == word));
            assert!(known, "{kind}.{name} does not occur in {path}");
        }
    }
}
