//! K26, fresh mounts: while a pod's container runs, each file in its ConfigMap and Secret volumes
//! has a value that the object had within the last two minutes, its service account token has not
//! expired, and its certificate is renewed on time. All are sampled every 10 s.
//!
//! After a fault of the pod's node or of a majority of the servers, the files have two minutes to
//! catch up. No other fault excuses anything. A token is renewed that long before it expires, so a
//! short fault does not excuse an expired token.

use std::collections::BTreeMap;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::object_history::ObjectHistory;
use super::{ContainerRun, SECOND, array_at, container_runs, str_at, uid};
use crate::check::minority::{impairs_servers, spares_majority};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{History, Nanos, NodeActivity};

/// The agent refreshes files every minute, like the kubelet, and may have cached the object before
/// that.
const MAX_LAG: Nanos = 120 * SECOND;
const PROBE_INTERVAL: Nanos = 10 * SECOND;
/// A certificate lasts an hour and is due for renewal after 10 to 15 minutes. Checking only its
/// expiry would not detect a broken timer, because every restart of the agent renews it too.
const MIN_CERTIFICATE_VALIDITY: Nanos = 40 * 60 * SECOND;

/// A kind of object that is mounted as files.
struct VolumeSource<'a> {
    objects: ObjectHistory<'a>,
    /// The JSON pointer to the object's name within a volume.
    name_pointer: &'static str,
    is_base64: bool,
}

impl VolumeSource<'_> {
    /// Returns the expected content of a file in the volume at a revision, or `None` if the object
    /// or its key does not exist.
    fn content(&self, pod: &Value, volume: &Value, file: &str, revision: i64) -> Option<String> {
        let is_mounted = |object: &&Value| {
            object["metadata"]["namespace"] == pod["metadata"]["namespace"]
                && str_at(object, "/metadata/name") == str_at(volume, self.name_pointer)
        };
        let value = self.objects.at(revision).find(is_mounted)?["data"][file].as_str()?;
        if self.is_base64 {
            String::from_utf8(STANDARD.decode(value).ok()?).ok()
        } else {
            Some(value.to_owned())
        }
    }
}

/// Runs the check `K26`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let sources = [
        VolumeSource {
            objects: ObjectHistory::new(history, "/registry/configmaps/"),
            name_pointer: "/configMap/name",
            is_base64: false,
        },
        VolumeSource {
            objects: ObjectHistory::new(history, "/registry/secrets/"),
            name_pointer: "/secret/secretName",
            is_base64: true,
        },
    ];
    for run in container_runs(history) {
        let mut files: BTreeMap<(&str, &str), BTreeMap<Nanos, &str>> = BTreeMap::new();
        let mut tokens: BTreeMap<Nanos, Nanos> = BTreeMap::new();
        let mut certificates: BTreeMap<Nanos, Nanos> = BTreeMap::new();
        for record in &history.node_records {
            match &record.activity {
                NodeActivity::File {
                    uid,
                    volume,
                    name,
                    content,
                } if uid == run.uid => {
                    files
                        .entry((volume.as_str(), name.as_str()))
                        .or_default()
                        .insert(record.at, content);
                }
                NodeActivity::Token { uid, expires } if uid == run.uid => {
                    _ = tokens.insert(record.at, *expires)
                }
                NodeActivity::Certificate { uid, expires } if uid == run.uid => {
                    let deadline = expires.saturating_sub(MIN_CERTIFICATE_VALIDITY);
                    certificates.insert(record.at, deadline);
                }
                _ => {}
            }
        }
        tally.add("token renewals", tokens.len().saturating_sub(1));
        tally.add("certificate renewals", certificates.len().saturating_sub(1));
        check_renewal(history, &run, "service account token", &tokens, &mut tally);
        check_renewal(history, &run, "certificate", &certificates, &mut tally);
        for ((volume, name), contents) in files {
            check_file(
                history,
                &times,
                &sources,
                &MountedFile {
                    run: &run,
                    volume,
                    name,
                    contents,
                },
                &mut tally,
            );
        }
    }
    tally.finish("K26", &["file updates", "compared files", "token renewals"])
}

fn probe_times(history: &History, run: &ContainerRun<'_>) -> impl Iterator<Item = Nanos> + use<> {
    (run.from
        ..run
            .until
            .min(history.ended_at.unwrap_or_else(|| history.end_time())))
        .step_by(PROBE_INTERVAL as usize)
}

/// Reports a credential that was not renewed in time. `deadlines` maps the time at which each
/// credential was mounted to the time by which it must be replaced.
fn check_renewal(
    history: &History,
    run: &ContainerRun<'_>,
    credential: &str,
    deadlines: &BTreeMap<Nanos, Nanos>,
    tally: &mut Tally,
) {
    let is_overdue = |at: &Nanos| {
        deadlines
            .range(..=at)
            .next_back()
            .is_some_and(|(_, deadline)| deadline <= at)
    };
    if let Some(at) = probe_times(history, run).find(is_overdue) {
        let time = format_time(at);
        let detail = format!(
            "at {time}, the {credential} in pod {} is overdue for renewal",
            run.pod
        );
        tally.fail(Violation::new("K26", detail).at(at));
    }
}

/// Returns the periods in which the files on a node may be stale.
fn excused_periods(history: &History, node: &str) -> Vec<Range<Nanos>> {
    let faults = history.faults.iter().filter(|fault| {
        fault.nodes.iter().any(|name| name == node)
            || impairs_servers(fault) && !spares_majority(history, fault)
    });
    faults
        .map(|fault| fault.at..history.heal_time(fault).saturating_add(MAX_LAG))
        .collect()
}

/// A mounted file. `contents` maps the time at which each content was first observed to that
/// content.
struct MountedFile<'a> {
    run: &'a ContainerRun<'a>,
    volume: &'a str,
    name: &'a str,
    contents: BTreeMap<Nanos, &'a str>,
}

fn check_file(
    history: &History,
    times: &RevisionTimes,
    sources: &[VolumeSource<'_>],
    file: &MountedFile<'_>,
    tally: &mut Tally,
) {
    let Some(pod) = history
        .objects()
        .iter()
        .filter_map(Option::as_deref)
        .find(|object| uid(object) == file.run.uid)
    else {
        return;
    };
    let Some(volume) = array_at(pod, "/spec/volumes")
        .iter()
        .find(|volume| volume["name"] == file.volume)
    else {
        return;
    };
    let Some(source) = sources
        .iter()
        .find(|source| volume.pointer(source.name_pointer).is_some())
    else {
        return;
    };
    tally.add("file updates", file.contents.len().saturating_sub(1));
    let excused = excused_periods(history, file.run.node);
    let is_excused = |at: &Nanos| excused.iter().any(|period| period.contains(at));
    for at in probe_times(history, file.run).filter(|at| !is_excused(at)) {
        let Some((_, mounted)) = file.contents.range(..=at).next_back() else {
            continue;
        };
        tally.count("compared files");
        let recent = source.objects.change_revisions(
            times.revision_at(at.saturating_sub(MAX_LAG))..=times.revision_at(at),
        );
        // While the object does not exist, the file keeps its last content.
        let is_fresh = |revision: &i64| {
            source
                .content(pod, volume, file.name, *revision)
                .is_none_or(|content| content == *mounted)
        };
        if !recent.iter().any(is_fresh) {
            let detail = format!(
                "at {}, file {}/{} in pod {} still has the stale content {mounted:?}",
                format_time(at),
                file.volume,
                file.name,
                file.run.pod
            );
            return tally.fail(Violation::new("K26", detail).at(at));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{history_of, node_cut, node_record, object, passed, start};
    use super::*;
    use crate::history::{FaultRecord, HealRecord};

    /// Returns a history in which a Secret changes at 30 s. The pod's file is updated at
    /// `file_second`, and its 600 s token is renewed at `token_second`.
    fn history(file_second: Nanos, token_second: Nanos) -> History {
        let pod = object(
            "a",
            json!({"volumes": [{"name": "v", "secret": {"secretName": "s"}}]}),
        );
        let secret = |value: &str| {
            json!({
                "metadata": { "name": "s", "namespace": "d" },
                "data": { "k": STANDARD.encode(value) },
            })
        };
        let file = |second: Nanos, content: &str| {
            node_record(
                second * SECOND,
                "n",
                NodeActivity::File {
                    uid: "a".into(),
                    volume: "v".into(),
                    name: "k".into(),
                    content: content.into(),
                },
            )
        };
        let token = |second: Nanos| {
            node_record(
                second * SECOND,
                "n",
                NodeActivity::Token {
                    uid: "a".into(),
                    expires: (second + 600) * SECOND,
                },
            )
        };
        let records = vec![
            start(20 * SECOND, "n", "a"),
            file(20, "old"),
            token(20),
            file(file_second, "new"),
            token(token_second),
        ];
        let stored = history_of(&[
            ("secrets", secret("old")),
            ("pods", pod),
            ("secrets", secret("new")),
        ]);
        History {
            node_records: records,
            ended_at: Some(1_000 * SECOND),
            ..stored
        }
    }

    #[test]
    fn mounted_file_must_follow_its_object() {
        assert_eq!(passed(check(&history(140, 500))), Some(true));
        assert_eq!(passed(check(&history(200, 500))), Some(false));
        let heals = vec![HealRecord {
            at: 110 * SECOND,
            ..HealRecord::default()
        }];
        assert_eq!(
            passed(check(&History {
                faults: vec![node_cut(100, "n")],
                heals,
                ..history(200, 500)
            })),
            Some(true)
        );
    }

    #[test]
    fn neither_another_node_nor_one_server_excuses_a_stale_file() {
        let verdict = |nodes: &[&str], members: &[usize]| {
            let mut history = history(200, 500);
            history.header.members = vec![String::new(); 3];
            history.faults = vec![FaultRecord {
                nodes: nodes.iter().map(ToString::to_string).collect(),
                members: members.into(),
                ..node_cut(100, "")
            }];
            passed(check(&history))
        };
        assert_eq!(verdict(&["other"], &[]), Some(false));
        assert_eq!(verdict(&[], &[0]), Some(false));
        assert_eq!(verdict(&[], &[0, 1]), Some(true));
    }

    #[test]
    fn mounted_token_must_be_renewed_before_it_expires() {
        assert_eq!(passed(check(&history(80, 610))), Some(true));
        assert_eq!(passed(check(&history(80, 640))), Some(false));
    }

    #[test]
    fn run_without_fault_free_period_is_vacuous() {
        let heals = vec![HealRecord {
            at: 990 * SECOND,
            ..HealRecord::default()
        }];
        assert_eq!(
            passed(check(&History {
                faults: vec![node_cut(10, "n")],
                heals,
                ..history(200, 500)
            })),
            None
        );
    }

    #[test]
    fn mounted_certificate_must_be_renewed_on_time() {
        let verdict = |expiry_second: Nanos| {
            let certificate = NodeActivity::Certificate {
                uid: "a".into(),
                expires: expiry_second * SECOND,
            };
            let mut history = history(80, 500);
            let record = node_record(600 * SECOND, "n", certificate);
            history.node_records.push(record);
            passed(check(&history))
        };
        assert_eq!([verdict(3_500), verdict(3_300)], [Some(true), Some(false)]);
    }
}
