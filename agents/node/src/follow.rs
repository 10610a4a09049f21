//! Keeps a node's copy of a kind up to date: list, then watch from there, for ever.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::code::Retry;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{Client, Object, Scope, WatchEvent, jittered, key_of};
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use serde_json::Value;

/// Pauses between attempts: the first, and the longest. Many nodes follow the same kind, and a server that comes back meets them all.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(5));

/// What the follower of a kind is told.
#[derive(Debug)]
pub enum News {
    /// These are all there are: what was known beside them is gone.
    All(Vec<Object>),
    /// A new object, or one that has changed.
    Put(Object),
    /// One that is gone.
    Gone(ObjectKey),
}

/// Lists a kind, then watches it, for ever; lists again when the watch cannot go on. What was told before stays true while no server answers.
pub async fn follow(client: &Client, env: &Arc<dyn Env>, kind: Kind, scope: &Scope, mut tell: impl FnMut(News) + Send) {
    let mut pause = PAUSE.0;
    loop {
        match client.list(kind, scope).await {
            Ok((revision, objects)) => {
                tell(News::All(objects));
                let (error, went_on) = watch(client, env, (kind, scope), revision, &mut tell).await;
                if went_on {
                    pause = PAUSE.0;
                }
                tracing::debug!(%kind, %error, "the watch cannot go on: the kind is listed again");
            }
            Err(error) => tracing::warn!(%kind, %error, "cannot be listed; the node goes on with what it knows"),
        }
        env.sleep(jittered(pause, env.random_u64())).await;
        pause = (pause * 2).min(PAUSE.1);
    }
}

/// Tells what changes after `after`, over as many streams as it takes, until the history is gone or the request is refused. Gives the reason, and
/// whether anything came before.
async fn watch(
    client: &Client,
    env: &Arc<dyn Env>,
    what: (Kind, &Scope),
    mut after: Revision,
    tell: &mut (impl FnMut(News) + Send),
) -> (ApiError, bool) {
    let (mut pause, mut went_on) = (PAUSE.0, false);
    loop {
        let mut stream = match client.watch(what.0, what.1, after).await {
            Ok(stream) => stream,
            Err(error) => return (error, went_on),
        };
        let ended = loop {
            match stream.next().await {
                Ok(Some(event)) => {
                    (pause, went_on) = (PAUSE.0, true);
                    pass_on(what.0, event, tell);
                }
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        after = stream.reached();
        if let Some(error) = ended
            && !matches!(error.code.retry(), Retry::OtherNode | Retry::Backoff)
        {
            return (error, went_on);
        }
        env.sleep(jittered(pause, env.random_u64())).await;
        pause = (pause * 2).min(PAUSE.1);
    }
}

fn pass_on(kind: Kind, event: WatchEvent, tell: &mut impl FnMut(News)) {
    match event {
        WatchEvent::Upsert(object) => tell(News::Put(object)),
        WatchEvent::Removed(object) => match object.parse::<Value>() {
            Ok(last) => tell(News::Gone(key_of(&last))),
            Err(error) => tracing::warn!(%kind, %error, "a removed object has no name"),
        },
        WatchEvent::Bookmark(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;
    use serde_json::json;
    use tokio::sync::mpsc::{Receiver, channel};

    use super::*;
    use crate::testing::FakeServer;
    use kontiki_client::ApiConfig;

    fn name(object: &Object) -> String {
        object.parse::<Value>().unwrap()["metadata"]["name"].as_str().unwrap().to_owned()
    }

    async fn next(told: &mut Receiver<String>) -> String {
        tokio::time::timeout(Duration::from_secs(10), told.recv()).await.expect("nothing is told").unwrap()
    }

    #[tokio::test]
    async fn news_come_once_whatever_the_streams_do() {
        let server = FakeServer::new("");
        let (url, _task) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let client = Client::new(&ApiConfig { endpoints: vec![url], ..ApiConfig::default() }, Arc::clone(&env)).unwrap();
        let write = |resource, name: &str, gone| {
            let object = json!({"metadata": {"namespace": "d", "name": name}});
            server.change(|s| s.log.push((resource, object, gone)));
        };
        write("services", "a", false);
        write("pods", "x", false);
        let (tell, mut told) = channel(64);
        tokio::spawn(async move {
            let tell = |news| {
                let text = match news {
                    News::All(objects) => format!("all {}", objects.iter().map(name).collect::<Vec<_>>().join(" ")),
                    News::Put(object) => format!("put {}", name(&object)),
                    News::Gone(key) => format!("gone {key}"),
                };
                tell.try_send(text).unwrap();
            };
            follow(&client, &env, Kind::Service, &Scope::default(), tell).await;
        });
        assert_eq!(next(&mut told).await, "all a");
        write("services", "b", false);
        assert_eq!(next(&mut told).await, "put b");
        write("services", "a", true);
        assert_eq!(next(&mut told).await, format!("gone {}", ObjectKey::new("d", "a")));

        server.drop_sessions();
        write("services", "c", false);
        assert_eq!(next(&mut told).await, "put c", "the watch goes on where it was");

        write("pods", "y", false);
        server.change(|s| s.compacted = s.log.len());
        server.drop_sessions();
        assert_eq!(next(&mut told).await, "all b c", "the history is gone");
        write("services", "d", false);
        assert_eq!(next(&mut told).await, "put d");
    }
}
