//! The book on the node's disk. Pods outlive the servers, and the agent that answers them may be started anew meanwhile.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use tokio::io::AsyncWriteExt as _;

use super::book::Book;

/// Servers that live have told all by then; before that nothing old is believed.
const PATIENCE: Duration = Duration::from_secs(5);
/// What is new is written this often.
const EVERY: Duration = Duration::from_secs(30);

/// Reads the book if no server tells anything, and writes it down when it changes, for ever.
pub(super) async fn keep(book: &Book, file: &Path, env: &Arc<dyn Env>) {
    env.sleep(PATIENCE).await;
    if let Ok(saved) = tokio::fs::read(file).await
        && book.restore(&saved)
    {
        tracing::warn!("no API server answers: the cluster's names are those that the node knew before");
    }
    loop {
        env.sleep(EVERY).await;
        if let Some(bytes) = book.unsaved()
            && let Err(error) = write(file, &bytes).await
        {
            tracing::warn!(file = %file.display(), %error, "the cluster's names cannot be written down");
        }
    }
}

/// Either all of it is there, or what was there before.
async fn write(file: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let fresh = file.with_extension("new");
    let mut out = tokio::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&fresh).await?;
    out.write_all(bytes).await?;
    out.sync_all().await?;
    tokio::fs::rename(&fresh, file).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::follow::News;
    use kontiki_client::api::Object;
    use kontiki_control::names::{Answer, Want};

    fn told(name: &str) -> News {
        let service = json!({"metadata": {"namespace": "d", "name": name}, "spec": {"clusterIP": "10.96.0.7"}});
        News::All(vec![Object { raw: service.to_string().into(), revision: kontiki_base::Revision::new(1) }])
    }

    fn knows(book: &Book, name: &str) -> Option<bool> {
        let answer = book.answer(&format!("{name}.d.svc.cluster.local"), Want::A)?;
        Some(matches!(answer, Answer::Found { .. }))
    }

    #[tokio::test]
    async fn a_new_agent_goes_on_with_the_old_names_while_no_server_lives() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("names.json");
        let old = Book::new(Vec::new());
        old.note_service(told("old"));
        assert!(old.unsaved().is_none(), "half of it would be taken for the whole");
        old.note_slice(News::All(Vec::new()));
        write(&file, &old.unsaved().unwrap()).await.unwrap();
        assert!(old.unsaved().is_none(), "nothing is new");
        let saved = std::fs::read(&file).unwrap();
        let new = Book::new(Vec::new());
        assert!(!new.restore(b"nonsense") && knows(&new, "old").is_none());
        assert!(new.restore(&saved));
        assert_eq!((knows(&new, "old"), knows(&new, "other")), (Some(true), Some(false)));
        // A server has the last word, and nothing old comes back after it.
        new.note_service(told("other"));
        assert!(!new.restore(&saved));
        assert_eq!((knows(&new, "old"), knows(&new, "other")), (Some(false), Some(true)));
    }
}
