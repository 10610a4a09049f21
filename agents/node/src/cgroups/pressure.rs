//! Pressure stall information (PSI): how long the tasks of a cgroup have waited for CPU, memory and
//! I/O. Only cgroup v2 has it.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;

use super::stats::CgroupMounts;

/// One line of a pressure file, with the field names of the Summary API.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Stall {
    /// In microseconds.
    pub(crate) total: u64,
    /// Percent of the last 10 seconds.
    avg10: f64,
    avg60: f64,
    avg300: f64,
}

/// The time during which some of the tasks waited, and during which all of them did.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Pressure {
    pub(crate) some: Stall,
    pub(crate) full: Stall,
}

/// By resource: `cpu`, `memory` and `io`. Empty if the kernel does not measure pressure.
pub(crate) type Pressures = BTreeMap<&'static str, Pressure>;

fn parse_stall(text: &str, kind: &str) -> Option<Stall> {
    let line = text.lines().find_map(|line| line.strip_prefix(kind))?;
    let field = |name: &str| line.split(' ').find_map(|field| field.strip_prefix(name));
    Some(Stall {
        total: field("total=")?.parse().ok()?,
        avg10: field("avg10=")?.parse().ok()?,
        avg60: field("avg60=")?.parse().ok()?,
        avg300: field("avg300=")?.parse().ok()?,
    })
}

fn read_pressures(dir: &Path) -> Pressures {
    let read = |resource| {
        let text = std::fs::read_to_string(dir.join(format!("{resource}.pressure"))).ok()?;
        let some = parse_stall(&text, "some")?;
        // Before Linux 5.13, the file for CPU has no such line.
        let full = parse_stall(&text, "full").unwrap_or_default();
        Some((resource, Pressure { some, full }))
    };
    ["cpu", "memory", "io"]
        .into_iter()
        .filter_map(read)
        .collect()
}

impl CgroupMounts {
    /// Returns the pressures of `cgroup`, or of the container with this ID in it.
    pub(crate) fn pressures(&self, cgroup: &Path, container_id: Option<&str>) -> Pressures {
        let dir = match container_id {
            Some(id) => self.container_cgroup_dir("cpu", cgroup, id),
            None => self.cgroup_dir("cpu", cgroup),
        };
        dir.map(|(dir, _)| read_pressures(&dir)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pressure_files_are_read_as_far_as_they_exist() {
        let dir = tempfile::tempdir().unwrap();
        let some = "some avg10=1.50 avg60=0.25 avg300=0.00 total=77\n";
        let full = "full avg10=0.00 avg60=0.00 avg300=0.00 total=5\n";
        std::fs::write(dir.path().join("cpu.pressure"), some).unwrap();
        std::fs::write(dir.path().join("io.pressure"), [some, full].concat()).unwrap();
        let pressures = json!(read_pressures(dir.path()));
        let expected = json!({"total": 77, "avg10": 1.5, "avg60": 0.25, "avg300": 0.0});
        assert_eq!(pressures["cpu"]["some"], expected);
        assert_eq!(pressures["io"]["full"]["total"], 5);
        assert!(pressures["memory"].is_null());
    }
}
