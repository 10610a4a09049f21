//! Tests that every field of a pod spec is implemented or rejected, and never silently ignored.
//!
//! The tables name the source file that handles each field. The test fails if a field has no entry,
//! or if that file does not mention the field.

use HandledBy::File;
use HandledBy::Ignored;
use k8s_openapi::api::core::v1::Container;
use k8s_openapi::api::core::v1::EphemeralContainer;
use k8s_openapi::api::core::v1::Lifecycle;
use k8s_openapi::api::core::v1::PodSecurityContext;
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::api::core::v1::SecurityContext;
use k8s_openapi::api::core::v1::VolumeMount;
use serde::de::DeserializeOwned;
use serde::de::Visitor;
use serde::forward_to_deserialize_any;

/// Where a field is handled.
enum HandledBy {
    /// This file implements the field, or rejects pods that set it.
    File(&'static str),
    /// The field has no effect, for the given reason.
    Ignored(&'static str),
}

const DECIDE: HandledBy = File("agents/node/src/pod/lifecycle/decide.rs");
const CONFIG: HandledBy = File("agents/node/src/pod/container_config/mod.rs");
const SECURITY: HandledBy = File("agents/node/src/pod/container_config/security.rs");
const LAUNCH: HandledBy = File("agents/node/src/pod/executor/container_start.rs");
const PULL: HandledBy = File("agents/node/src/pod/executor/image_pull.rs");
const ENV: HandledBy = File("agents/node/src/pod/container_config/env.rs");
const DNS: HandledBy = File("agents/node/src/pod/container_config/resolv_conf.rs");
const VOLUMES: HandledBy = File("agents/node/src/volumes/prepare.rs");
const MOUNTS: HandledBy = File("agents/node/src/volumes/mounts.rs");
const PROBE: HandledBy = File("agents/node/src/pod/lifecycle/probe.rs");
const POLICY: HandledBy = File("agents/node/src/pod/lifecycle/restart_policy.rs");
const RESOURCES: HandledBy = File("agents/node/src/pod_spec/resources.rs");
const SCHEDULE: HandledBy = File("agents/model/src/pending.rs");
const FILTER: HandledBy = File("agents/control/src/scheduler/filter.rs");
const DROPPED: HandledBy = File("apiserver/registry/src/disabled_fields.rs");
const ADMIT: HandledBy = File("apiserver/registry/src/admission/pod.rs");

#[rustfmt::skip]
const POD_SPEC: &[(&str, HandledBy)] = &[
    ("activeDeadlineSeconds", DECIDE),
    ("affinity", FILTER),
    ("automountServiceAccountToken", ADMIT),
    ("containers", DECIDE),
    ("dnsConfig", DNS),
    ("dnsPolicy", DNS),
    ("enableServiceLinks", ENV),
    ("ephemeralContainers", File("agents/node/src/pod_spec/ephemeral.rs")),
    ("evictionResponders", DROPPED),
    ("hostAliases", LAUNCH),
    ("hostIPC", SECURITY),
    ("hostNetwork", SECURITY),
    ("hostPID", SECURITY),
    ("hostUsers", File("agents/node/src/pod/executor/mod.rs")),
    ("hostname", CONFIG),
    ("hostnameOverride", CONFIG),
    ("imagePullSecrets", File("agents/node/src/images/pull.rs")),
    ("initContainers", DECIDE),
    ("nodeName", File("agents/model/src/meta.rs")),
    ("nodeSelector", File("agents/model/src/node_affinity.rs")),
    ("os", File("agents/node/src/pod/lifecycle/admission.rs")),
    ("overhead", CONFIG),
    ("preemptionPolicy", File("apiserver/registry/src/admission/priority.rs")),
    ("priority", SCHEDULE),
    ("priorityClassName", ADMIT),
    ("readinessGates", File("agents/node/src/pod/lifecycle/conditions.rs")),
    ("resourceClaims", File("agents/control/src/controllers/device/resource_claim.rs")),
    ("resources", RESOURCES),
    ("restartPolicy", POLICY),
    ("runtimeClassName", File("agents/node/src/pod/executor/mod.rs")),
    ("schedulerName", SCHEDULE),
    ("schedulingGates", SCHEDULE),
    ("schedulingGroup", SECURITY),
    ("securityContext", SECURITY),
    ("serviceAccount", File("apiserver/registry/src/defaults/pod.rs")),
    ("serviceAccountName", File("agents/node/src/volumes/token.rs")),
    ("setHostnameAsFQDN", CONFIG),
    ("shareProcessNamespace", SECURITY),
    ("subdomain", CONFIG),
    ("terminationGracePeriodSeconds", File("agents/node/src/pod/lifecycle/mod.rs")),
    ("tolerations", FILTER),
    ("topologySpreadConstraints", File("agents/control/src/scheduler/spread.rs")),
    ("volumes", VOLUMES),
];

#[rustfmt::skip]
const CONTAINER: &[(&str, HandledBy)] = &[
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
    ("resizePolicy", File("agents/node/src/pod/lifecycle/resize.rs")),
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

const EPHEMERAL: &[(&str, HandledBy)] = &[(
    "targetContainerName",
    File("agents/node/src/pod_spec/ephemeral.rs"),
)];

#[rustfmt::skip]
const LIFECYCLE: &[(&str, HandledBy)] = &[
    ("postStart", LAUNCH),
    ("preStop", File("agents/node/src/pod/executor/mod.rs")),
    ("stopSignal", CONFIG),
];

#[rustfmt::skip]
const SECURITY_CONTEXT: &[(&str, HandledBy)] = &[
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
const POD_SECURITY_CONTEXT: &[(&str, HandledBy)] = &[
    ("appArmorProfile", SECURITY),
    ("fsGroup", VOLUMES),
    ("fsGroupChangePolicy", File("agents/node/src/volumes/fs_group.rs")),
    ("runAsGroup", SECURITY),
    ("runAsNonRoot", CONFIG),
    ("runAsUser", SECURITY),
    ("seLinuxChangePolicy", Ignored("the runtime relabels each file, which always works; the \
        mount option is only faster")),
    ("seLinuxOptions", SECURITY),
    ("seccompProfile", SECURITY),
    ("supplementalGroups", SECURITY),
    ("supplementalGroupsPolicy", SECURITY),
    ("sysctls", CONFIG),
    ("windowsOptions", SECURITY),
];

#[rustfmt::skip]
const VOLUME_MOUNT: &[(&str, HandledBy)] = &[
    ("bindMountOptions", DROPPED),
    ("mountPath", MOUNTS),
    ("mountPropagation", MOUNTS),
    ("name", MOUNTS),
    ("readOnly", MOUNTS),
    ("recursiveReadOnly", SECURITY),
    ("subPath", MOUNTS),
    ("subPathExpr", MOUNTS),
];

/// A fake deserializer that captures the field names that a struct passes to `deserialize_struct`.
struct FieldCollector(Vec<&'static str>);

impl<'de> serde::Deserializer<'de> for &mut FieldCollector {
    type Error = serde::de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde::de::Error::custom("only structs have fields"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Self::Error> {
        self.0 = fields.to_vec();
        Err(serde::de::Error::custom("field names collected"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

fn field_names<T: DeserializeOwned>() -> Vec<&'static str> {
    let mut fields = FieldCollector(Vec::new());
    drop(T::deserialize(&mut fields));
    fields.0
}

/// Converts a JSON field name to its Rust name, such as `hostUsers` to `host_users`.
fn to_snake_case(name: &str) -> String {
    let mut out = String::new();
    for (i, c) in name.char_indices() {
        let starts_word = c.is_uppercase() && !name[..i].ends_with(char::is_uppercase);
        if starts_word && i > 0 {
            out.push('_');
        }
        out.extend(c.to_lowercase());
    }
    out
}

#[test]
fn every_pod_field_is_handled() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let container_plus =
        |extra: &'static [(&str, HandledBy)]| CONTAINER.iter().chain(extra).collect::<Vec<_>>();
    let rows = |table: &'static [(&str, HandledBy)]| table.iter().collect::<Vec<_>>();
    let tables = [
        ("PodSpec", field_names::<PodSpec>(), rows(POD_SPEC)),
        ("Container", field_names::<Container>(), rows(CONTAINER)),
        (
            "EphemeralContainer",
            field_names::<EphemeralContainer>(),
            container_plus(EPHEMERAL),
        ),
        ("Lifecycle", field_names::<Lifecycle>(), rows(LIFECYCLE)),
        (
            "SecurityContext",
            field_names::<SecurityContext>(),
            rows(SECURITY_CONTEXT),
        ),
        (
            "PodSecurityContext",
            field_names::<PodSecurityContext>(),
            rows(POD_SECURITY_CONTEXT),
        ),
        (
            "VolumeMount",
            field_names::<VolumeMount>(),
            rows(VOLUME_MOUNT),
        ),
    ];
    for (kind, fields, table) in tables {
        assert!(!fields.is_empty(), "{kind}");
        for field in &fields {
            assert!(
                table.iter().any(|(name, _)| name == field),
                "{kind}.{field} is neither implemented nor rejected"
            );
        }
        for (name, handled_by) in table {
            assert!(fields.contains(name), "{kind}.{name} is not a field");
            let path = match handled_by {
                File(path) => path,
                Ignored(reason) => {
                    assert!(reason.len() > 20, "{kind}.{name}");
                    continue;
                }
            };
            let code = std::fs::read_to_string(format!("{root}/{path}"))
                .unwrap_or_else(|e| panic!("{path}: {e}"));
            let is_mentioned = [(*name).to_owned(), to_snake_case(name)]
                .iter()
                .any(|spelling| {
                    code.split(|c: char| !c.is_alphanumeric() && c != '_')
                        .any(|token| token == spelling)
                });
            assert!(is_mentioned, "{kind}.{name} does not occur in {path}");
        }
    }
}
