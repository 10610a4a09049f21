//! The cgroup drivers, and the names that they give to the cgroups of pods.
//!
//! With the `cgroupfs` driver a cgroup is a directory path. With the `systemd` driver it is a slice
//! whose name encodes its position: `kubepods-burstable-podUID.slice` is in
//! `kubepods-burstable.slice`, which is in `kubepods.slice`. A runtime accepts only one of the two
//! forms.

use k8s_openapi::api::core::v1::Pod;

use crate::pod_spec::resources::QosClass;

/// Selects which component creates cgroups, and how they are named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupDriver {
    /// The runtime creates cgroups as directories.
    Cgroupfs,
    /// systemd creates cgroups as slices.
    Systemd,
}

/// A name that is not that of a cgroup driver.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid cgroup driver {0:?}: expected cgroupfs or systemd")]
pub struct UnknownCgroupDriver(String);

impl std::str::FromStr for CgroupDriver {
    type Err = UnknownCgroupDriver;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "cgroupfs" => Ok(Self::Cgroupfs),
            "systemd" => Ok(Self::Systemd),
            _ => Err(UnknownCgroupDriver(text.to_owned())),
        }
    }
}

/// Returns the name of a QoS class's cgroup below the root. Guaranteed pods are directly below the
/// root.
fn qos_cgroup_name(qos: QosClass) -> Option<&'static str> {
    match qos {
        QosClass::Guaranteed => None,
        QosClass::Burstable => Some("burstable"),
        QosClass::BestEffort => Some("besteffort"),
    }
}

pub(super) fn pod_cgroup_by_uid(
    root: &str,
    driver: CgroupDriver,
    qos: QosClass,
    uid: &str,
) -> String {
    driver_path(
        &format!(
            "{root}/{}/pod{uid}",
            qos_cgroup_name(qos).unwrap_or_default()
        ),
        driver,
    )
}

/// Converts a slash-separated cgroup path to the form that `driver` uses.
pub(crate) fn driver_path(cgroupfs_path: &str, driver: CgroupDriver) -> String {
    let parts = cgroupfs_path.split('/').filter(|part| !part.is_empty());
    match driver {
        CgroupDriver::Cgroupfs => parts.map(|part| format!("/{part}")).collect(),
        CgroupDriver::Systemd => {
            let mut path = String::new();
            let mut name = String::new();
            for part in parts {
                // A dash in a slice name separates hierarchy levels, so dashes within a component
                // are replaced.
                name = format!(
                    "{name}{}{}",
                    if name.is_empty() { "" } else { "-" },
                    part.replace('-', "_")
                );
                path.push_str(&format!("/{name}.slice"));
            }
            path
        }
    }
}

/// Returns a pod's cgroup: `/kubepods/burstable/podUID`, or
/// `/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-podUID.slice`.
pub fn pod_cgroup(root: &str, driver: CgroupDriver, pod: &Pod) -> String {
    pod_cgroup_by_uid(
        root,
        driver,
        QosClass::of(pod),
        pod.metadata.uid.as_deref().unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_cgroup_name_follows_the_driver() {
        let pod = |resources: &str| -> Pod {
            let text = format!(
                r#"{{"metadata":{{"uid":"1-2"}},
                    "spec":{{"containers":[{{"name":"a","resources":{resources}}}]}}}}"#
            );
            serde_json::from_str(&text).unwrap()
        };
        let burstable = pod(r#"{"requests":{"cpu":"1"}}"#);
        let slices = "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod1_2.slice";
        assert_eq!(
            pod_cgroup("/kubepods", CgroupDriver::Systemd, &burstable),
            slices
        );
        assert_eq!(
            pod_cgroup("/kubepods", CgroupDriver::Cgroupfs, &burstable),
            "/kubepods/burstable/pod1-2"
        );
        let guaranteed = pod(r#"{"limits":{"cpu":"1","memory":"1Gi"}}"#);
        assert_eq!(
            pod_cgroup("/a-b/kubepods", CgroupDriver::Systemd, &guaranteed),
            "/a_b.slice/a_b-kubepods.slice/a_b-kubepods-pod1_2.slice"
        );
        assert_eq!(
            pod_cgroup("/a-b/kubepods", CgroupDriver::Cgroupfs, &pod("{}")),
            "/a-b/kubepods/besteffort/pod1-2"
        );
    }
}
