//! K26: while a pod's container runs, each file of its ConfigMap and Secret volumes holds a value that the object had within the last two
//! minutes, and its service account token has not expired. Both are judged every 10 s.
//!
//! After a fault the files have two minutes to catch up. A token is renewed that long before it expires, so no short fault excuses it.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation, clock};
use super::past::Past;
use super::{Run, SECOND, list, runs, text, uid};
use crate::history::{At, History, NodeFact};

/// The agent refreshes files every minute, like the kubelet, and may have cached the object before that.
const MAX_LAG: At = 120 * SECOND;
const PROBE_INTERVAL: At = 10 * SECOND;

/// A kind of object that is mounted as files.
struct Source<'a> {
    objects: Past<'a>,
    /// The JSON pointer to the object's name within a volume.
    name_at: &'static str,
    is_base64: bool,
}

impl Source<'_> {
    /// What a file of the volume should hold at a revision; `None` if the object or its key does not exist.
    fn content(&self, pod: &Value, volume: &Value, file: &str, revision: i64) -> Option<String> {
        let is_mounted = |object: &&Value| {
            object["metadata"]["namespace"] == pod["metadata"]["namespace"] && text(object, "/metadata/name") == text(volume, self.name_at)
        };
        let value = self.objects.at(revision).find(is_mounted)?["data"][file].as_str()?;
        if self.is_base64 { String::from_utf8(STANDARD.decode(value).ok()?).ok() } else { Some(value.to_owned()) }
    }
}

/// The check `K26`.
pub fn judge(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = Times::new(history);
    let sources = [
        Source { objects: Past::of(history, "/registry/configmaps/"), name_at: "/configMap/name", is_base64: false },
        Source { objects: Past::of(history, "/registry/secrets/"), name_at: "/secret/secretName", is_base64: true },
    ];
    for run in runs(history) {
        let mut files: BTreeMap<(&str, &str), BTreeMap<At, &str>> = BTreeMap::new();
        let mut tokens: BTreeMap<At, At> = BTreeMap::new();
        for record in &history.nodes {
            match &record.fact {
                NodeFact::File { uid, volume, name, content } if uid == run.uid => {
                    files.entry((volume.as_str(), name.as_str())).or_default().insert(record.at, content);
                }
                NodeFact::Token { uid, expires } if uid == run.uid => _ = tokens.insert(record.at, *expires),
                _ => {}
            }
        }
        judge_token(history, &run, &tokens, &mut tally);
        for ((volume, name), contents) in files {
            judge_file(history, &times, &sources, &File { run: &run, volume, name, contents }, &mut tally);
        }
    }
    tally.finish("K26", &["file updates", "compared files", "token renewals"])
}

fn probes(history: &History, run: &Run<'_>) -> impl Iterator<Item = At> + use<> {
    (run.from..run.until.min(history.ended.unwrap_or_else(|| history.end()))).step_by(PROBE_INTERVAL as usize)
}

/// `tokens` has the expiry of each token, by the time at which it was mounted.
fn judge_token(history: &History, run: &Run<'_>, tokens: &BTreeMap<At, At>, tally: &mut Tally) {
    tally.add("token renewals", tokens.len().saturating_sub(1));
    let is_expired = |at: &At| tokens.range(..=at).next_back().is_some_and(|(_, expires)| expires <= at);
    if let Some(at) = probes(history, run).find(is_expired) {
        tally.fail(Violation::new("K26", format!("at {} the token in pod {} has expired", clock(at), run.pod)).at(at));
    }
}

/// A mounted file, with its content by the time at which that was first seen.
struct File<'a> {
    run: &'a Run<'a>,
    volume: &'a str,
    name: &'a str,
    contents: BTreeMap<At, &'a str>,
}

fn judge_file(history: &History, times: &Times, sources: &[Source<'_>], file: &File<'_>, tally: &mut Tally) {
    let Some(pod) = history.objects().iter().filter_map(Option::as_deref).find(|object| uid(object) == file.run.uid) else { return };
    let Some(volume) = list(pod, "/spec/volumes").iter().find(|volume| volume["name"] == file.volume) else { return };
    let Some(source) = sources.iter().find(|source| volume.pointer(source.name_at).is_some()) else { return };
    tally.add("file updates", file.contents.len().saturating_sub(1));
    let is_disturbed = |at: At| history.faults.iter().any(|fault| fault.at <= at && at < history.healed(fault).saturating_add(MAX_LAG));
    for at in probes(history, file.run).filter(|at| !is_disturbed(*at)) {
        let Some((_, mounted)) = file.contents.range(..=at).next_back() else { continue };
        tally.saw("compared files");
        let recent = source.objects.moments(times.at_least(at.saturating_sub(MAX_LAG))..=times.at_least(at));
        // While the object does not exist, the file keeps what it had.
        let is_fresh = |revision: &i64| source.content(pod, volume, file.name, *revision).is_none_or(|content| content == *mounted);
        if !recent.iter().any(is_fresh) {
            let detail = format!("at {} {}/{} in pod {} still holds {mounted:?}", clock(at), file.volume, file.name, file.run.pod);
            return tally.fail(Violation::new("K26", detail).at(at));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{fact, fault, holds, object, start, story};
    use super::*;
    use crate::history::Heal;

    /// A Secret that changes at 30 s. The pod's file follows, and its 600 s token is renewed, at the given seconds.
    fn history(file_second: At, token_second: At) -> History {
        let pod = object("a", json!({"volumes": [{"name": "v", "secret": {"secretName": "s"}}]}));
        let secret = |value: &str| json!({"metadata": {"name": "s", "namespace": "d"}, "data": {"k": STANDARD.encode(value)}});
        let file = |second: At, content: &str| {
            fact(second * SECOND, "n", NodeFact::File { uid: "a".into(), volume: "v".into(), name: "k".into(), content: content.into() })
        };
        let token = |second: At| fact(second * SECOND, "n", NodeFact::Token { uid: "a".into(), expires: (second + 600) * SECOND });
        let nodes = vec![start(20 * SECOND, "n", "a"), file(20, "old"), token(20), file(file_second, "new"), token(token_second)];
        let stored = story(&[("secrets", secret("old")), ("pods", pod), ("secrets", secret("new"))]);
        History { nodes, ended: Some(1_000 * SECOND), ..stored }
    }

    #[test]
    fn mounted_file_must_follow_its_object() {
        assert_eq!(holds(judge(&history(140, 500))), Some(true));
        assert_eq!(holds(judge(&history(200, 500))), Some(false));
        let heals = vec![Heal { at: 110 * SECOND, ..Heal::default() }];
        assert_eq!(holds(judge(&History { faults: vec![fault(100, "n")], heals, ..history(200, 500) })), Some(true));
    }

    #[test]
    fn mounted_token_must_be_renewed_before_it_expires() {
        assert_eq!(holds(judge(&history(80, 610))), Some(true));
        assert_eq!(holds(judge(&history(80, 640))), Some(false));
    }

    #[test]
    fn run_that_faults_never_leave_alone_does_not_pass() {
        let heals = vec![Heal { at: 990 * SECOND, ..Heal::default() }];
        assert_eq!(holds(judge(&History { faults: vec![fault(10, "n")], heals, ..history(200, 500) })), None);
    }
}
