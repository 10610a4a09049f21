//! The journal of a hollow node: an append-only JSON Lines file of changes. Real containers keep
//! running when the agent is killed, and the journal lets simulated ones do the same. Tests also
//! read it to learn what ran when, without relying on the agent.
//!
//! Records are appended when the change is made and are never fsynced, because they only have to
//! survive a process kill. A truncated line is skipped. A different boot ID means that the host has
//! rebooted, which stopped everything that was running.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_proto::cri as wire;
use serde::{Deserialize, Serialize};

use super::{Container, Sandbox, State};

/// A journal that exceeds this size is compacted when it is opened, which drops removed objects.
const COMPACTION_THRESHOLD_BYTES: u64 = 64 << 20;

/// Exit code of containers that were running when the host went down.
const REBOOT_EXIT_CODE: i32 = 255;

/// One change. Times are milliseconds since the Unix epoch.
#[derive(Debug, Serialize, Deserialize)]
#[serde(
    tag = "what",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub(super) enum JournalRecord {
    /// The journal was opened under this kernel boot ID. Everything recorded under a different one
    /// has stopped.
    Boot { id: String, at_ms: i64 },
    /// The journal was compacted, so earlier history is missing.
    Compacted {},
    /// A sandbox was started.
    Sandbox {
        id: String,
        config: String,
        handler: String,
        created_ms: i64,
        ip: Option<IpAddr>,
    },
    /// A sandbox and its containers were stopped.
    Stopped { id: String, at_ms: i64 },
    /// A container was created. `uid`, `pod` (namespace and name) and `name` duplicate `config` for
    /// external readers.
    Container {
        id: String,
        sandbox: String,
        config: String,
        created_ms: i64,
        uid: String,
        pod: String,
        name: String,
    },
    /// A container was started. `end` is the time and exit code with which it will exit by itself.
    Started {
        id: String,
        at_ms: i64,
        end: Option<(i64, i32)>,
    },
    /// A container was asked to stop, and exits at this time with this code. The earliest exit
    /// wins.
    Ends { id: String, at_ms: i64, code: i32 },
    /// A sandbox, with its containers, or a container was removed.
    Gone { id: String, at_ms: i64 },
    /// The runtime refused a call for the first time during an outage.
    Refused { at_ms: i64 },
    /// An image is present.
    Image { name: String, size: u64 },
    /// An image was removed.
    ImageGone { name: String },
}

/// An open journal file.
#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    /// Set after a write error has been logged. No further records are written.
    has_failed: bool,
}

impl Journal {
    /// Replays the journal into `state` and opens it for appending. `current_boot` is the host's
    /// boot ID, and `now` is in milliseconds.
    pub(super) fn open(
        path: &Path,
        state: &mut State,
        current_boot: &str,
        now: i64,
    ) -> io::Result<Self> {
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => String::new(),
            Err(e) => return Err(e),
        };
        let mut last_boot = None;
        for line in text
            .lines()
            .filter_map(|line| serde_json::from_str::<JournalRecord>(line).ok())
        {
            if let JournalRecord::Boot { id, .. } = &line {
                last_boot = Some(id.clone());
            }
            state.replay(line);
        }
        let file = File::options().create(true).append(true).open(path)?;
        let mut journal = Self {
            file,
            has_failed: false,
        };
        if text.len() as u64 > COMPACTION_THRESHOLD_BYTES {
            journal.file = compact(path, state)?;
        } else if !text.is_empty() && !text.ends_with('\n') {
            // Terminate a truncated line, so that it does not corrupt the next record.
            journal.file.write_all(b"\n")?;
        }
        if last_boot.is_some_and(|last| last != current_boot) {
            for line in state.stop_all_after_reboot(now) {
                journal.write(&line);
            }
        }
        journal.write(&JournalRecord::Boot {
            id: current_boot.to_owned(),
            at_ms: now,
        });
        Ok(journal)
    }

    /// Appends a record. A write error disables the journal but does not affect the pods.
    pub(super) fn write(&mut self, record: &JournalRecord) {
        if self.has_failed {
            return;
        }
        if let Err(e) = append(&mut self.file, record) {
            self.has_failed = true;
            tracing::error!(
                error = %e,
                "cannot write the journal of simulated pods; they will not survive an agent \
                 restart"
            );
        }
    }
}

fn append(file: &mut File, record: &JournalRecord) -> io::Result<()> {
    let mut text = serde_json::to_vec(record)?;
    text.push(b'\n');
    file.write_all(&text)
}

fn compact(path: &Path, state: &State) -> io::Result<File> {
    let temp_path = path.with_extension("new");
    let mut file = File::create(&temp_path)?;
    append(&mut file, &JournalRecord::Compacted {})?;
    for line in state.to_records() {
        append(&mut file, &line)?;
    }
    std::fs::rename(&temp_path, path)?;
    File::options().append(true).open(path)
}

/// Returns the kernel's boot ID, or an empty string if it is unavailable.
pub(super) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map(|id| id.trim().to_owned())
        .unwrap_or_default()
}

fn encode(message: &impl prost::Message) -> String {
    STANDARD.encode(message.encode_to_vec())
}

fn decode<M: prost::Message + Default>(text: &str) -> M {
    // Anything that this module wrote can be decoded. Other data yields an empty configuration,
    // which matches no pod and is removed as unknown.
    STANDARD
        .decode(text)
        .ok()
        .and_then(|bytes| M::decode(bytes.as_slice()).ok())
        .unwrap_or_default()
}

impl Sandbox {
    pub(super) fn to_record(&self, id: &str) -> JournalRecord {
        JournalRecord::Sandbox {
            id: id.to_owned(),
            config: encode(&self.config),
            handler: self.handler.clone(),
            created_ms: self.created_ms,
            ip: self.ip,
        }
    }
}

impl Container {
    pub(super) fn to_record(&self, id: &str, pod: &wire::PodSandboxConfig) -> JournalRecord {
        let metadata = pod.metadata.clone().unwrap_or_default();
        JournalRecord::Container {
            id: id.to_owned(),
            sandbox: self.sandbox.clone(),
            config: encode(&self.config),
            created_ms: self.created_ms,
            uid: metadata.uid,
            pod: format!("{}/{}", metadata.namespace, metadata.name),
            name: self.name().to_owned(),
        }
    }
}

impl State {
    /// Applies one journal record.
    fn replay(&mut self, record: JournalRecord) {
        match record {
            JournalRecord::Boot { .. }
            | JournalRecord::Compacted {}
            | JournalRecord::Refused { .. } => {}
            JournalRecord::Sandbox {
                id,
                config,
                handler,
                created_ms,
                ip,
            } => {
                self.advance_last_id(&id);
                self.last_ip = ip.or(self.last_ip);
                self.sandboxes.insert(
                    id,
                    Sandbox {
                        config: decode(&config),
                        created_ms,
                        ready: true,
                        ip,
                        handler,
                    },
                );
            }
            JournalRecord::Stopped { id, at_ms } => self.stop_sandbox(&id, at_ms),
            JournalRecord::Container {
                id,
                sandbox,
                config,
                created_ms,
                ..
            } => {
                self.advance_last_id(&id);
                let config = decode(&config);
                self.containers.insert(
                    id,
                    Container {
                        sandbox,
                        config,
                        created_ms,
                        started_ms: None,
                        exit: None,
                        is_lost: false,
                    },
                );
            }
            JournalRecord::Started { id, at_ms, end } => {
                if let Some(container) = self.containers.get_mut(&id) {
                    (container.started_ms, container.exit) = (Some(at_ms), end);
                }
            }
            JournalRecord::Ends { id, at_ms, code } => {
                if let Some(container) = self.containers.get_mut(&id) {
                    container.exit_by(at_ms, code);
                }
            }
            JournalRecord::Gone { id, .. } => self.remove(&id),
            JournalRecord::Image { name, size } => drop(self.images.insert(name, size)),
            JournalRecord::ImageGone { name } => drop(self.images.remove(&name)),
        }
    }

    /// Ensures that new IDs are greater than `id`.
    fn advance_last_id(&mut self, id: &str) {
        let number = id
            .get(1..)
            .and_then(|digits| u64::from_str_radix(digits, 16).ok())
            .unwrap_or(0);
        self.last_id = self.last_id.max(number);
    }

    /// Stops all containers and sandboxes after a reboot, and returns the records to append.
    fn stop_all_after_reboot(&mut self, now: i64) -> Vec<JournalRecord> {
        let mut records = Vec::new();
        for (id, container) in &mut self.containers {
            if container.exit_by(now, REBOOT_EXIT_CODE) {
                records.push(JournalRecord::Ends {
                    id: id.clone(),
                    at_ms: now,
                    code: REBOOT_EXIT_CODE,
                });
            }
        }
        let ready: Vec<String> = self
            .sandboxes
            .iter()
            .filter(|(_, s)| s.ready)
            .map(|(id, _)| id.clone())
            .collect();
        for id in ready {
            self.stop_sandbox(&id, now);
            records.push(JournalRecord::Stopped { id, at_ms: now });
        }
        records
    }

    /// Returns records that reproduce the whole state.
    fn to_records(&self) -> Vec<JournalRecord> {
        let mut records: Vec<JournalRecord> = self
            .images
            .iter()
            .map(|(name, size)| JournalRecord::Image {
                name: name.clone(),
                size: *size,
            })
            .collect();
        let pods: BTreeMap<&str, &Sandbox> = self
            .sandboxes
            .iter()
            .map(|(id, sandbox)| (id.as_str(), sandbox))
            .collect();
        for (id, sandbox) in &pods {
            records.push(sandbox.to_record(id));
            if !sandbox.ready {
                // Written before the sandbox's containers, so that they keep their own exit times
                // on replay.
                records.push(JournalRecord::Stopped {
                    id: (*id).to_owned(),
                    at_ms: sandbox.created_ms,
                });
            }
        }
        for (id, container) in &self.containers {
            let Some(sandbox) = pods.get(container.sandbox.as_str()) else {
                continue;
            };
            records.push(container.to_record(id, &sandbox.config));
            match (container.started_ms, container.exit) {
                (Some(at_ms), end) => records.push(JournalRecord::Started {
                    id: id.clone(),
                    at_ms,
                    end,
                }),
                (None, Some((at_ms, code))) => records.push(JournalRecord::Ends {
                    id: id.clone(),
                    at_ms,
                    code,
                }),
                (None, None) => {}
            }
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use kontiki_proto::env::SystemEnv;

    use super::super::super::{PodRuntime as _, RuntimeError, label};
    use super::super::{HollowOptions, HollowRuntime, OUTAGE_FILE};
    use super::*;

    const IMAGE: &str = "kontiki.dev/demo:1";

    fn open(path: &Path) -> HollowRuntime {
        let short = Duration::from_millis(1);
        let options = HollowOptions {
            images: vec![IMAGE.into()],
            sandbox_delay: short,
            start_delay: short,
            stop_delay: short,
            pull_delay: short,
        };
        HollowRuntime::open(Arc::new(SystemEnv::new()), options, path).unwrap()
    }

    async fn run_pod(node: &HollowRuntime, name: &str) -> (String, String) {
        node.set_pod_cidr("10.1.0.0/24").await.unwrap();
        let metadata = wire::PodSandboxMetadata {
            name: name.into(),
            uid: format!("uid-{name}"),
            namespace: "d".into(),
            attempt: 0,
        };
        let labels = [(label::POD_UID.to_owned(), metadata.uid.clone())].into();
        let pod = wire::PodSandboxConfig {
            metadata: Some(metadata),
            labels,
            ..Default::default()
        };
        let sandbox = node.run_sandbox(pod.clone(), String::new()).await.unwrap();
        let config = wire::ContainerConfig {
            metadata: Some(wire::ContainerMetadata {
                name: "main".into(),
                attempt: 0,
            }),
            image: Some(wire::ImageSpec {
                image: IMAGE.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let container = node.create_container(&sandbox, config, pod).await.unwrap();
        node.start_container(&container).await.unwrap();
        (sandbox, container)
    }

    async fn sandbox_ip(node: &HollowRuntime, sandbox: &str) -> String {
        node.sandbox_status(sandbox)
            .await
            .unwrap()
            .network
            .unwrap()
            .ip
    }

    async fn container_state(node: &HollowRuntime, container: &str) -> (wire::ContainerState, i32) {
        let status = node.container_status(container).await.unwrap();
        (status.state(), status.exit_code)
    }

    #[tokio::test]
    async fn pods_and_ips_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger");
        let (first, second, removed) = {
            let node = open(&path);
            let pods = (
                run_pod(&node, "a").await,
                run_pod(&node, "b").await,
                run_pod(&node, "c").await,
            );
            node.stop_container(&pods.1.1, Duration::from_secs(1))
                .await
                .unwrap();
            node.remove_sandbox(&pods.2.0).await.unwrap();
            pods
        };
        // Simulate a process that was killed in the middle of a write.
        std::fs::OpenOptions::new()
            .append(true)
            .open(&path)
            .unwrap()
            .write_all(b"{\"what\":\"sandb")
            .unwrap();
        for _ in 0..2 {
            let node = open(&path);
            assert_eq!(
                container_state(&node, &first.1).await,
                (wire::ContainerState::ContainerRunning, 0)
            );
            assert_eq!(
                container_state(&node, &second.1).await,
                (wire::ContainerState::ContainerExited, 143)
            );
            assert!(node.container_status(&removed.1).await.is_err());
            assert_eq!(node.list_sandboxes(Some("uid-a")).await.unwrap().len(), 1);
        }
        let node = open(&path);
        let new_pod = run_pod(&node, "d").await;
        assert!(
            new_pod.0 != first.0 && new_pod.1 != first.1,
            "IDs must not be reused"
        );
        assert_eq!(sandbox_ip(&node, &first.0).await, "10.1.0.2");
        assert_eq!(
            sandbox_ip(&node, &new_pod.0).await,
            "10.1.0.5",
            "IPs must be unique and must not be reused immediately"
        );
    }

    #[tokio::test]
    async fn pods_keep_running_during_an_outage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger");
        let node = open(&path);
        let (sandbox, container) = run_pod(&node, "a").await;
        let set_outage_end =
            |until: i64| std::fs::write(dir.path().join(OUTAGE_FILE), until.to_string()).unwrap();
        set_outage_end(node.now() + 60_000);
        assert!(matches!(
            node.list_containers(None).await,
            Err(RuntimeError::Unreachable(_))
        ));
        assert!(
            node.stop_container(&container, Duration::ZERO)
                .await
                .is_err()
        );
        assert!(node.remove_sandbox(&sandbox).await.is_err());
        assert_eq!(node.running_container_hashes().len(), 1);
        set_outage_end(node.now() - 1);
        assert_eq!(
            container_state(&node, &container).await.0,
            wire::ContainerState::ContainerRunning
        );
        let refusals = std::fs::read_to_string(&path)
            .unwrap()
            .matches("refused")
            .count();
        assert_eq!(refusals, 1, "an outage is journaled only once");
    }

    #[tokio::test]
    async fn reboot_stops_all_pods() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger");
        let (sandbox, container) = run_pod(&open(&path), "a").await;
        let text = std::fs::read_to_string(&path)
            .unwrap()
            .replace(&boot_id(), "another");
        std::fs::write(&path, text).unwrap();
        for _ in 0..2 {
            let node = open(&path);
            assert_eq!(
                container_state(&node, &container).await,
                (wire::ContainerState::ContainerExited, REBOOT_EXIT_CODE)
            );
            let status = node.sandbox_status(&sandbox).await.unwrap();
            assert_eq!(status.state(), wire::PodSandboxState::SandboxNotready);
        }
    }

    #[tokio::test]
    async fn compaction_preserves_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ledger");
        let node = open(&path);
        let a = run_pod(&node, "a").await;
        let b = run_pod(&node, "b").await;
        node.stop_sandbox(&b.0).await.unwrap();
        node.pull_image("another", None, None).await.unwrap();
        let rewritten = dir.path().join("new");
        compact(&rewritten, &node.lock()).unwrap();
        let mut copy = State::default();
        Journal::open(&rewritten, &mut copy, &boot_id(), node.now()).unwrap();
        let text = |state: &State| {
            state
                .to_records()
                .iter()
                .map(|record| serde_json::to_string(record).unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!(text(&copy), text(&node.lock()));
        assert!(copy.containers[&a.1].exit.is_none() && copy.containers[&b.1].exit.is_some());
    }
}
