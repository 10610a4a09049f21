//! A reflector: keeps a node's cache of one resource up to date with list and watch.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Client, Object, Scope, WatchEvent, key_of};
use kontiki_client::error::ApiError;
use kontiki_client::reflector::{self, Events, Failure, ListWatch, Recovery, Reset, Signals, Step};
use kontiki_model::Kind;
use serde_json::Value;

/// Many nodes watch the same resource, and they all reconnect to a server that has restarted.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));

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
    on_event: impl FnMut(ReflectorEvent) + Send,
) {
    let source = Source {
        client: client.clone(),
        kind,
        scope: scope.clone(),
        on_event,
    };
    reflector::run(source, &**env, Signals::default()).await;
}

struct Source<F> {
    client: Client,
    kind: Kind,
    scope: Scope,
    on_event: F,
}

impl<F: FnMut(ReflectorEvent) + Send> ListWatch for Source<F> {
    type Event = (WatchEvent, Revision);

    const RELIST_BACKOFF: Backoff = BACKOFF;
    const RELIST_BACKOFF_RESET: Reset = Reset::Event;
    const RESUME_BACKOFF: Backoff = BACKOFF;

    async fn list(&mut self) -> Result<Revision, ApiError> {
        let (revision, objects) = self.client.list(self.kind, &self.scope).await?;
        (self.on_event)(ReflectorEvent::Replace(objects));
        Ok(revision)
    }

    async fn watch(&mut self, after: Revision) -> Result<Events<Self::Event>, ApiError> {
        let watch = self.client.watch(self.kind, &self.scope, after).await?;
        Ok(reflector::events_of(watch))
    }

    async fn apply(
        &mut self,
        (event, revision): Self::Event,
    ) -> Result<Option<Revision>, ApiError> {
        match event {
            WatchEvent::Upsert(object) => (self.on_event)(ReflectorEvent::Upsert(object)),
            WatchEvent::Removed(object) => match object.parse::<Value>() {
                Ok(last_state) => (self.on_event)(ReflectorEvent::Delete(key_of(&last_state))),
                Err(error) => {
                    tracing::warn!(kind = %self.kind, %error, "cannot parse the name of a deleted object")
                }
            },
            WatchEvent::Bookmark(_) => {}
        }
        Ok(Some(revision))
    }

    fn recover(&mut self, failure: &Failure) -> Recovery {
        let kind = self.kind;
        let error = &failure.error;
        if failure.is_resumable() {
            return Recovery::Resume;
        }
        if failure.step == Step::List {
            tracing::warn!(%kind, %error, "list failed; the node keeps using its cached objects");
        } else {
            tracing::debug!(%kind, %error, "cannot resume the watch; relisting");
        }
        Recovery::Relist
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
