//! emptyDir volumes, backed by the node's disk, tmpfs or huge pages.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use anyhow::{anyhow, bail};
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use kontiki_model::quantity;
use nix::mount::MsFlags;

use super::tmpfs;
use crate::pod_spec::{containers, init_containers, resources, spec};

/// The prefixes of the huge pages medium and of its resource names. The page size follows the
/// prefix.
const HUGE_PAGES_PREFIXES: (&str, &str) = ("HugePages", "hugepages-");

/// The storage that backs the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Medium {
    Disk,
    /// A tmpfs with this size limit in bytes.
    Memory(i64),
    /// The page size as it appears in the resource name, such as `2Mi`.
    HugePages(String),
}

/// The settings with which an emptyDir is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EmptyDir {
    medium: Medium,
    group: Option<u32>,
}

impl EmptyDir {
    /// Derives the settings from the pod. `memory_bytes` is the node's allocatable memory.
    ///
    /// # Errors
    /// Fails if the medium is unknown, or needs huge pages that the pod does not request.
    pub(super) fn of(
        pod: &Pod,
        source: &EmptyDirVolumeSource,
        memory_bytes: i64,
        group: Option<u32>,
    ) -> anyhow::Result<Self> {
        let medium = source.medium.as_deref().unwrap_or_default();
        let size_limit = source
            .size_limit
            .as_ref()
            .and_then(|q| quantity::parse_units(&q.0));
        let medium = match medium {
            "" => Medium::Disk,
            "Memory" => {
                let limits = [
                    Some(memory_bytes),
                    Some(resources::PodLimits::of(pod).memory_bytes),
                    size_limit,
                ];
                Medium::Memory(
                    limits
                        .into_iter()
                        .flatten()
                        .filter(|bytes| *bytes > 0)
                        .min()
                        .unwrap_or(0),
                )
            }
            _ => match medium.strip_prefix(HUGE_PAGES_PREFIXES.0) {
                Some(size) => {
                    Medium::HugePages(huge_page_size(pod, medium, size.trim_start_matches('-'))?)
                }
                None => bail!("unknown storage medium {medium:?}"),
            },
        };
        Ok(Self { medium, group })
    }

    /// Creates the directory unless it exists. The mode is set only at creation, because containers
    /// may change it afterwards.
    ///
    /// # Errors
    /// Returns file system errors.
    pub(super) fn set_up(&self, dir: &Path) -> io::Result<()> {
        // With an `fsGroup`, the setgid bit makes new files belong to that group.
        let mode = if self.group.is_some() { 0o2777 } else { 0o777 };
        let mount_options = |mode: u32| format!("mode={mode:o},gid={}", self.group.unwrap_or(0));
        match &self.medium {
            Medium::Disk => self.set_up_on_disk(dir, mode),
            Medium::Memory(limit) => {
                std::fs::create_dir_all(dir)?;
                let size = if *limit > 0 {
                    format!(",size={limit}")
                } else {
                    String::new()
                };
                // A tmpfs is sticky by default, and the kubelet leaves it so. A subPath inherits
                // the bit.
                tmpfs::mount(
                    dir,
                    MsFlags::empty(),
                    &format!("{}{size}", mount_options(mode | 0o1000)),
                )
            }
            Medium::HugePages(page) => {
                std::fs::create_dir_all(dir)?;
                if tmpfs::is_mounted(dir)? {
                    return Ok(());
                }
                let options = format!("{},pagesize={page}", mount_options(mode));
                Ok(nix::mount::mount(
                    Some("nodev"),
                    dir,
                    Some("hugetlbfs"),
                    MsFlags::empty(),
                    Some(options.as_str()),
                )?)
            }
        }
    }

    fn set_up_on_disk(&self, dir: &Path, mode: u32) -> io::Result<()> {
        if dir.exists() {
            return Ok(());
        }
        // Volume names contain no dots, so this name cannot collide with another volume.
        let temp_dir = dir.with_extension("new");
        std::fs::create_dir_all(&temp_dir)?;
        chown(&temp_dir, None, self.group)?;
        std::fs::set_permissions(&temp_dir, std::fs::Permissions::from_mode(mode))?;
        std::fs::rename(&temp_dir, dir)
    }
}

/// Returns the single huge page size that the medium refers to. Requests and limits are equal for
/// huge pages.
fn huge_page_size(pod: &Pod, medium: &str, requested_size: &str) -> anyhow::Result<String> {
    let resource_lists = containers(pod).iter().chain(init_containers(pod));
    let resource_lists = resource_lists
        .flat_map(|c| c.resources.iter())
        .chain(&spec(pod).resources);
    let resource_names = resource_lists
        .flat_map(|r| r.requests.iter().chain(&r.limits))
        .flat_map(|map| map.keys());
    let sizes: BTreeSet<&str> = resource_names
        .filter_map(|name| name.strip_prefix(HUGE_PAGES_PREFIXES.1))
        .collect();
    let matches_size = |size: &&str| {
        requested_size.is_empty()
            || quantity::parse_units(size) == quantity::parse_units(requested_size)
    };
    let mut matching = sizes.into_iter().filter(matches_size);
    match (matching.next(), matching.next()) {
        (Some(size), None) => Ok(size.to_owned()),
        (None, _) => Err(anyhow!(
            "medium {medium}: hugePages storage requested, but there is no resource request for \
             huge pages"
        )),
        _ => Err(anyhow!(
            "medium: {medium} can't be used if container requests multiple huge page sizes"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(limits: &str) -> Pod {
        serde_json::from_str(&format!(
            r#"{{"spec":{{"containers":[{{"name":"c","resources":{{"limits":{limits}}}}}]}}}}"#
        ))
        .unwrap()
    }

    #[test]
    fn medium_and_size_follow_the_pod_resources() {
        let pages = |size: &str| Ok(Medium::HugePages(size.to_owned()));
        let table = [
            (r#"{"medium":""}"#, "{}", Ok(Medium::Disk)),
            (r#"{"medium":"Memory"}"#, "{}", Ok(Medium::Memory(1_000))),
            (
                r#"{"medium":"Memory"}"#,
                r#"{"memory":"500"}"#,
                Ok(Medium::Memory(500)),
            ),
            (
                r#"{"medium":"Memory","sizeLimit":"200"}"#,
                r#"{"memory":"500"}"#,
                Ok(Medium::Memory(200)),
            ),
            (
                r#"{"medium":"HugePages"}"#,
                r#"{"hugepages-2Mi":"4Mi"}"#,
                pages("2Mi"),
            ),
            (
                r#"{"medium":"HugePages-1Gi"}"#,
                r#"{"hugepages-2Mi":"4Mi","hugepages-1Gi":"1Gi"}"#,
                pages("1Gi"),
            ),
            (
                r#"{"medium":"HugePages"}"#,
                r#"{"hugepages-2Mi":"4Mi","hugepages-1Gi":"1Gi"}"#,
                Err("multiple huge page sizes"),
            ),
            (
                r#"{"medium":"HugePages-1Gi"}"#,
                r#"{"hugepages-2Mi":"4Mi"}"#,
                Err("no resource request for huge pages"),
            ),
            (
                r#"{"medium":"Floppy"}"#,
                "{}",
                Err("unknown storage medium"),
            ),
        ];
        for (source, limits, expected) in table {
            let result = EmptyDir::of(
                &pod(limits),
                &serde_json::from_str(source).unwrap(),
                1_000,
                None,
            )
            .map(|empty_dir| empty_dir.medium)
            .map_err(|e| format!("{e:#}"));
            match expected {
                Ok(medium) => assert_eq!(result, Ok(medium), "{source} {limits}"),
                Err(message) => assert!(
                    result.as_ref().is_err_and(|e| e.contains(message)),
                    "{source} {limits}: {result:?}"
                ),
            }
        }
    }

    #[test]
    fn set_up_keeps_the_mode_of_an_existing_directory() {
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o7777;
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("v");
        let empty_dir = EmptyDir {
            medium: Medium::Disk,
            group: None,
        };
        empty_dir.set_up(&volume).unwrap();
        assert_eq!(mode(&volume), 0o777, "any container user can write");
        std::fs::set_permissions(&volume, std::fs::Permissions::from_mode(0o700)).unwrap();
        empty_dir.set_up(&volume).unwrap();
        assert_eq!(mode(&volume), 0o700);
    }

    #[test]
    fn pod_level_resources_size_memory_and_huge_page_volumes() {
        let mut pod = pod("{}");
        pod.spec.as_mut().unwrap().resources =
            serde_json::from_str(r#"{"limits":{"memory":"300","hugepages-2Mi":"4Mi"}}"#).unwrap();
        let medium = |source: &str| {
            EmptyDir::of(&pod, &serde_json::from_str(source).unwrap(), 1_000, None)
                .unwrap()
                .medium
        };
        assert_eq!(medium(r#"{"medium":"Memory"}"#), Medium::Memory(300));
        assert_eq!(
            medium(r#"{"medium":"HugePages"}"#),
            Medium::HugePages("2Mi".to_owned())
        );
    }
}
