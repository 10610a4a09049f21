//! Saves what explains a failure of the application before its cluster is removed: the events, the
//! states of the pods, and the end of each container's log.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, stream};
use kontiki_client::Client;
use kontiki_client::rest::{Method, Request};
use serde_json::Value;

use crate::check::kube::str_at;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const LOG_LIMITS: &str = "tailLines=1000&limitBytes=1000000";
const CONCURRENT_LOGS: usize = 8;

/// Removes the files that [`save`] has written into `dir`. Its `pods.json` tells which they are.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    let text = match std::fs::read(dir.join("pods.json")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        text => text?,
    };
    // If the harness was killed while it wrote this file, it wrote no logs.
    let pods: Value = serde_json::from_slice(&text).unwrap_or_default();
    let logs = all_logs(&pods).into_iter().map(|(file, _)| file);
    let logs = logs.filter(|file| !file.contains('/'));
    for file in logs.chain(["events.json", "pods.json"].map(String::from)) {
        match std::fs::remove_file(dir.join(file)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Writes `pods.json`, `events.json` and the logs into `dir`.
pub(super) async fn save(client: &Client, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let pods = client.get_path("/api/v1/pods").await?;
    let events = client.get_path("/api/v1/events").await?;
    std::fs::write(dir.join("pods.json"), format!("{pods:#}\n"))?;
    std::fs::write(dir.join("events.json"), format!("{events:#}\n"))?;
    let read = |(file, path): (String, String)| async move {
        let request = Request::new(Method::GET, path, Value::Null);
        // The reason why a log cannot be read takes its place.
        let text = match client.send(&request, REQUEST_TIMEOUT).await {
            Ok(response) => response.body,
            Err(error) => error.to_string().into(),
        };
        std::fs::write(dir.join(&file), text).with_context(|| format!("cannot write {file}"))
    };
    let results: Vec<_> = stream::iter(all_logs(&pods))
        .map(read)
        .buffered(CONCURRENT_LOGS)
        .collect()
        .await;
    results.into_iter().collect()
}

fn all_logs(pod_list: &Value) -> Vec<(String, String)> {
    let pods = pod_list["items"].as_array().into_iter().flatten();
    pods.flat_map(logs_of).collect()
}

/// Returns the file name and the API path of each log of a pod.
fn logs_of(pod: &Value) -> Vec<(String, String)> {
    let [namespace, name] = ["/metadata/namespace", "/metadata/name"].map(|at| str_at(pod, at));
    let statuses = |field: &str| pod["status"][field].as_array().into_iter().flatten();
    let mut logs = Vec::new();
    for status in statuses("initContainerStatuses").chain(statuses("containerStatuses")) {
        let container = str_at(status, "/name");
        let file = format!("{namespace}_{name}_{container}");
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/log?container={container}");
        logs.push((format!("{file}.log"), format!("{path}&{LOG_LIMITS}")));
        if status["restartCount"] != 0 {
            logs.push((
                format!("{file}.previous.log"),
                format!("{path}&{LOG_LIMITS}&previous=true"),
            ));
        }
    }
    logs
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_files_of_the_earlier_run_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        remove(dir.path()).unwrap();
        let pods = json!({"items": [{
            "metadata": {"namespace": "a", "name": "b"},
            "status": {"containerStatuses": [{"name": "c", "restartCount": 1}]},
        }]});
        let files = ["pods.json", "events.json", "a_b_c.log", "my_own_notes.log"];
        let files = files.map(|name| dir.path().join(name));
        for file in &files {
            std::fs::write(file, pods.to_string()).unwrap();
        }
        remove(dir.path()).unwrap();
        assert_eq!(files.map(|file| file.exists()), [false, false, false, true]);
    }
}
