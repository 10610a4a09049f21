//! A reflector: keeps a node's cache of one resource up to date with list and watch.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::code::Retry;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Client, Object, Scope, WatchEvent, jittered, key_of};
use kontiki_client::error::ApiError;
use kontiki_model::Kind;
use serde_json::Value;

/// Initial and maximum backoff between attempts. Many nodes watch the same resource, and they all
/// reconnect to a server that has restarted.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(5));

/// A change that the reflector reports to its consumer.
#[derive(Debug)]
pub enum ReflectorEvent {
    /// The result of a list. It replaces all previously known objects.
    Replace(Vec<Object>),
    /// An object was added or modified.
    Upsert(Object),
    /// An object was deleted.
    Delete(ObjectKey),
}

/// Lists and then watches `kind` forever, and relists when the watch cannot be resumed. While no
/// server is reachable, no events are sent and the consumer keeps its last state.
pub async fn run_reflector(
    client: &Client,
    env: &Arc<dyn Env>,
    kind: Kind,
    scope: &Scope,
    mut on_event: impl FnMut(ReflectorEvent) + Send,
) {
    let mut backoff = RETRY_BACKOFF.0;
    loop {
        match client.list(kind, scope).await {
            Ok((revision, objects)) => {
                on_event(ReflectorEvent::Replace(objects));
                let (error, made_progress) =
                    watch_from(client, env, (kind, scope), revision, &mut on_event).await;
                if made_progress {
                    backoff = RETRY_BACKOFF.0;
                }
                tracing::debug!(%kind, %error, "cannot resume the watch; relisting");
            }
            Err(error) => {
                tracing::warn!(
                    %kind,
                    %error,
                    "list failed; the node keeps using its cached objects"
                )
            }
        }
        env.sleep(jittered(backoff, env.random_u64())).await;
        backoff = (backoff * 2).min(RETRY_BACKOFF.1);
    }
}

/// Watches from the revision `after` and reconnects as needed, until the revision is compacted or
/// the request is rejected. Returns that error, and whether any event was received.
async fn watch_from(
    client: &Client,
    env: &Arc<dyn Env>,
    target: (Kind, &Scope),
    mut after: Revision,
    on_event: &mut (impl FnMut(ReflectorEvent) + Send),
) -> (ApiError, bool) {
    let mut backoff = RETRY_BACKOFF.0;
    let mut made_progress = false;
    loop {
        let mut stream = match client.watch(target.0, target.1, after).await {
            Ok(stream) => stream,
            Err(error) => return (error, made_progress),
        };
        let stream_error = loop {
            match stream.next().await {
                Ok(Some(event)) => {
                    (backoff, made_progress) = (RETRY_BACKOFF.0, true);
                    dispatch_event(target.0, event, on_event);
                }
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        after = stream.resume_revision();
        if let Some(error) = stream_error
            && !matches!(error.code.retry(), Retry::OtherNode | Retry::Backoff)
        {
            return (error, made_progress);
        }
        env.sleep(jittered(backoff, env.random_u64())).await;
        backoff = (backoff * 2).min(RETRY_BACKOFF.1);
    }
}

fn dispatch_event(kind: Kind, event: WatchEvent, on_event: &mut impl FnMut(ReflectorEvent)) {
    match event {
        WatchEvent::Upsert(object) => on_event(ReflectorEvent::Upsert(object)),
        WatchEvent::Removed(object) => match object.parse::<Value>() {
            Ok(last_state) => on_event(ReflectorEvent::Delete(key_of(&last_state))),
            Err(error) => {
                tracing::warn!(%kind, %error, "cannot parse the name of a deleted object")
            }
        },
        WatchEvent::Bookmark(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use kontiki_client::ApiConfig;
    use kontiki_proto::env::SystemEnv;
    use serde_json::json;
    use tokio::sync::mpsc::{Receiver, channel};

    use super::*;
    use crate::testing::FakeServer;

    fn name(object: &Object) -> String {
        object.parse::<Value>().unwrap()["metadata"]["name"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    async fn next_event(events: &mut Receiver<String>) -> String {
        tokio::time::timeout(Duration::from_secs(10), events.recv())
            .await
            .expect("timed out waiting for an event")
            .unwrap()
    }

    #[tokio::test]
    async fn reflector_delivers_each_change_once_across_reconnects() {
        let server = FakeServer::new("");
        let (url, _task) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let client = Client::new(
            &ApiConfig {
                endpoints: vec![url],
                ..ApiConfig::default()
            },
            Arc::clone(&env),
        )
        .unwrap();
        let write = |resource, name: &str, deleted| {
            let object = json!({"metadata": {"namespace": "d", "name": name}});
            server.update_state(|s| s.log.push((resource, object, deleted)));
        };
        write("services", "a", false);
        write("pods", "x", false);
        let (emit, mut events) = channel(64);
        tokio::spawn(async move {
            let emit = |event| {
                let text = match event {
                    ReflectorEvent::Replace(objects) => format!(
                        "all {}",
                        objects.iter().map(name).collect::<Vec<_>>().join(" ")
                    ),
                    ReflectorEvent::Upsert(object) => format!("put {}", name(&object)),
                    ReflectorEvent::Delete(key) => format!("gone {key}"),
                };
                emit.try_send(text).unwrap();
            };
            run_reflector(&client, &env, Kind::Service, &Scope::default(), emit).await;
        });
        assert_eq!(next_event(&mut events).await, "all a");
        write("services", "b", false);
        assert_eq!(next_event(&mut events).await, "put b");
        write("services", "a", true);
        assert_eq!(
            next_event(&mut events).await,
            format!("gone {}", ObjectKey::new("d", "a"))
        );

        server.drop_sessions();
        write("services", "c", false);
        assert_eq!(
            next_event(&mut events).await,
            "put c",
            "the watch resumes from its last revision"
        );

        write("pods", "y", false);
        server.update_state(|s| s.compacted = s.log.len());
        server.drop_sessions();
        assert_eq!(
            next_event(&mut events).await,
            "all b c",
            "compaction causes a relist"
        );
        write("services", "d", false);
        assert_eq!(next_event(&mut events).await, "put d");
    }
}
