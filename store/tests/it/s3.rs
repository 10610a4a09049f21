//! Tests of snapshots in S3, against a real S3 server on loopback. Whatever fails, an object is
//! either complete or absent.

use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use kontiki_base::kv::{Op, PutReq, Txn};
use kontiki_proto::env::SystemEnv;
use kontiki_store::server::StoreHandle;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::fetch::{RemoteStore, SavedSnapshot, save};
use kontiki_store::snapshot::file::{SnapshotFile, status};
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::location::s3::S3Options;
use kontiki_wait::until;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::member::{endpoint, start_member};

/// An S3 server with one bucket, `backups`, and one access key. It stores objects as files under
/// `dir`.
pub(crate) struct S3Server {
    dir: tempfile::TempDir,
    pub(crate) addr: SocketAddr,
    /// The method and query of every request, followed by ` summed` if the request had a checksum
    /// header.
    requests: Arc<Mutex<Vec<String>>>,
    /// Requests that contain this pattern never get a response.
    stall: watch::Sender<Option<&'static str>>,
}

impl S3Server {
    pub(crate) async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("backups")).unwrap();
        let mut service =
            s3s::service::S3ServiceBuilder::new(s3s_fs::FileSystem::new(dir.path()).unwrap());
        service.set_auth(s3s::auth::SimpleAuth::from_single("me", "secret"));
        let service = service.build();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let logged = Arc::new(Mutex::new(Vec::new()));
        let (stall, stalled) = watch::channel(None::<&str>);
        let request_log = logged.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let service = service.clone();
                let request_log = request_log.clone();
                let stalled = stalled.clone();
                let handler = hyper::service::service_fn(
                    move |request: http::Request<hyper::body::Incoming>| {
                        let checksum_marker =
                            if request.headers().contains_key("x-amz-checksum-sha256") {
                                " summed"
                            } else {
                                ""
                            };
                        let logged = format!(
                            "{} {}{checksum_marker}",
                            request.method(),
                            request.uri().query().unwrap_or_default()
                        );
                        let service = service.clone();
                        let is_stalled = stalled.borrow().is_some_and(|text| logged.contains(text));
                        request_log.lock().push(logged);
                        async move {
                            if is_stalled {
                                pending::<()>().await;
                            }
                            hyper::service::Service::call(&service, request).await
                        }
                    },
                );
                tokio::spawn(async move {
                    Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(socket), handler)
                        .await
                });
            }
        });
        Self {
            dir,
            addr,
            requests: logged,
            stall,
        }
    }

    fn location_with_credentials(
        &self,
        name: &str,
        key: &str,
        secret: &str,
    ) -> Result<SnapshotLocation, SnapshotError> {
        let variables = [
            ("AWS_ACCESS_KEY_ID", key),
            ("AWS_SECRET_ACCESS_KEY", secret),
        ];
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        let options = S3Options {
            variables,
            endpoint: Some(format!("http://{}", self.addr)),
            region: None,
        };
        SnapshotLocation::new(Path::new(name), &options)
    }

    pub(crate) fn location(&self, name: &str) -> SnapshotLocation {
        self.location_with_credentials(name, "me", "secret")
            .unwrap()
    }

    /// Counts the logged requests that contain `pattern`.
    fn count_requests(&self, pattern: &str) -> usize {
        self.requests
            .lock()
            .iter()
            .filter(|request| request.contains(pattern))
            .count()
    }

    /// Returns the names of all files on the server, including the parts of unfinished uploads.
    pub(crate) fn files(&self) -> Vec<String> {
        let mut names = Vec::new();
        let mut dirs = vec![self.dir.path().to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    names.push(
                        path.strip_prefix(self.dir.path())
                            .unwrap()
                            .display()
                            .to_string(),
                    );
                }
            }
        }
        // Ignore the server's per-object metadata, and the temporary files left by clients that
        // disconnected.
        names.retain(|name| !name.starts_with(".bucket-") && !name.starts_with(".tmp."));
        names.sort();
        names
    }
}

/// Starts a member with more data than fits in two upload parts.
async fn start_filled_member(dir: &Path) -> StoreHandle {
    let store = start_member(dir).await;
    for n in 0..18_u8 {
        let put = PutReq {
            key: vec![b'k', n].into(),
            value: vec![b'v'; 1 << 20].into(),
            ..PutReq::default()
        };
        store
            .kv()
            .txn(
                Txn {
                    success: vec![Op::Put(put)],
                    ..Txn::default()
                },
                None,
            )
            .await
            .unwrap();
    }
    store
}

async fn save_to(addr: &str, target: &SnapshotLocation) -> Result<SavedSnapshot, SnapshotError> {
    let remote = RemoteStore {
        endpoints: vec![format!("http://{addr}")],
        ..RemoteStore::default()
    };
    save(&remote, target, &SystemEnv::new(), &|_| (), pin!(pending())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_round_trips_through_multipart_upload() {
    let dir = tempfile::tempdir().unwrap();
    let server = S3Server::start().await;
    let store = start_filled_member(dir.path()).await;
    let object = server.location("s3://backups/of/solo/one.db");
    let saved = save_to(&endpoint(&store), &object).await.unwrap();
    assert!(
        server.count_requests("partNumber=3&") == 1 && server.count_requests("partNumber=4&") == 0,
        "{:?}",
        server.requests
    );
    let parts = || {
        server
            .requests
            .lock()
            .iter()
            .filter(|request| request.contains("partNumber="))
            .cloned()
            .collect::<Vec<_>>()
    };
    assert!(
        parts().iter().all(|part| part.ends_with(" summed")),
        "a bucket with Object Lock rejects parts without a checksum: {:?}",
        parts()
    );
    assert_eq!(server.files(), ["backups/of/solo/one.db"]);

    let copy_path = dir.path().join("new/copy.db");
    let copy = object
        .fetch_local(copy_path.clone(), &|_| ())
        .await
        .unwrap();
    let file = SnapshotFile::open(copy.path()).unwrap();
    file.verify_hash(&|_| ()).unwrap();
    assert_eq!(std::fs::metadata(&copy_path).unwrap().len(), saved.bytes);
    assert_eq!(status(&file, &|_| ()).unwrap().revision.get(), 19);
    drop(copy);
    assert!(!copy_path.exists(), "the local copy is deleted on drop");

    // A listing contains only the direct children that match the filter.
    let prefix = server.location("s3://backups/of/solo");
    let server_dir = server.dir.path().join("backups/of/solo");
    std::fs::create_dir(server_dir.join("deeper")).unwrap();
    for name in ["two.db", "deeper/three.db", "else"] {
        std::fs::write(server_dir.join(name), "").unwrap();
    }
    assert_eq!(
        prefix.list(|name| name.ends_with(".db")).await.unwrap(),
        ["one.db", "two.db"]
    );
    object.remove().await.unwrap();
    assert_eq!(prefix.list(|_| true).await.unwrap(), ["else", "two.db"]);
    assert_eq!(
        (
            server.count_requests("POST delete"),
            server.count_requests("DELETE ")
        ),
        (0, 1),
        "not every S3 service supports bulk deletes"
    );
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_upload_leaves_bucket_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let server = S3Server::start().await;
    let store = start_filled_member(dir.path()).await;
    std::fs::write(server.dir.path().join("backups/it.db"), "what was there").unwrap();
    let object = server.location("s3://backups/it.db");

    // The operator cancels the save once the first part has been uploaded.
    server.stall.send_replace(Some("partNumber=2&"));
    let remote = RemoteStore {
        endpoints: vec![format!("http://{}", endpoint(&store))],
        ..RemoteStore::default()
    };
    let stop = until("the first part is uploaded", || {
        server.files().iter().any(|file| file.ends_with("part-1"))
    });
    let result = save(&remote, &object, &SystemEnv::new(), &|_| (), pin!(stop)).await;
    assert!(matches!(result, Err(SnapshotError::Stopped)), "{result:?}");
    assert_eq!(
        (server.count_requests("DELETE uploadId="), server.files()),
        (1, vec!["backups/it.db".to_owned()])
    );

    // The data is corrupted in transit, so it no longer matches the member's hash. The parts are
    // stalled, because a slow machine could still be writing one when the abort stops waiting.
    server.stall.send_replace(Some("partNumber="));
    let error = save_to(&start_corrupting_proxy(endpoint(&store)).await, &object)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("snapshot hash mismatch"), "{error}");
    assert_eq!(
        (server.count_requests("DELETE uploadId="), server.files()),
        (2, vec!["backups/it.db".to_owned()])
    );
    assert_eq!(
        std::fs::read(server.dir.path().join("backups/it.db")).unwrap(),
        b"what was there"
    );
    let file = dir.path().join("file.db");
    save_to(
        &start_corrupting_proxy(endpoint(&store)).await,
        &SnapshotLocation::Local(file.clone()),
    )
    .await
    .unwrap_err();
    assert!(!file.exists() && !dir.path().join("file.db.part").exists());
    store.shutdown().await;
}

/// Starts a TCP proxy to `member` that changes one byte of a value, and returns the proxy's
/// address.
async fn start_corrupting_proxy(member: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (client, _) = listener.accept().await.unwrap();
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_member, mut to_member) =
            TcpStream::connect(member).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_member).await });
        let mut buffer = vec![0; 64 << 10];
        let mut changed = false;
        while let Ok(length @ 1..) = from_member.read(&mut buffer).await {
            let value_offset = buffer[..length]
                .windows(64)
                .position(|window| window.iter().all(|byte| *byte == b'v'));
            if let Some(offset) =
                value_offset.filter(|_| !std::mem::replace(&mut changed, value_offset.is_some()))
            {
                buffer[offset + 32] = b'w';
            }
            if to_client.write_all(&buffer[..length]).await.is_err() {
                return;
            }
        }
    });
    addr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bucket_errors_name_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let server = S3Server::start().await;
    let cases = [
        (
            "s3://nowhere/it.db",
            "me",
            "secret",
            "the bucket does not exist",
        ),
        (
            "s3://backups/it.db",
            "me",
            "guessed",
            "AWS_SECRET_ACCESS_KEY does not match",
        ),
        (
            "s3://backups/it.db",
            "you",
            "secret",
            "does not recognize AWS_ACCESS_KEY_ID",
        ),
        (
            "s3://backups/it.db",
            "",
            "",
            "no credentials: set AWS_ACCESS_KEY_ID",
        ),
        ("s3:///it.db", "me", "secret", "missing bucket name"),
        (
            "gs://backups/it.db",
            "me",
            "secret",
            "unsupported URL scheme",
        ),
    ];
    for (name, key, secret, expected) in cases {
        let error = match server.location_with_credentials(name, key, secret) {
            Ok(location) => location.list(|_| true).await.unwrap_err().to_string(),
            Err(error) => error.to_string(),
        };
        assert!(
            error.contains(expected) && error.contains(name),
            "{name}, {key}: {error}"
        );
    }
    let missing = server
        .location("s3://backups/none.db")
        .fetch_local(dir.path().join("copy.db"), &|_| ())
        .await
        .unwrap_err()
        .to_string();
    assert!(missing.contains("the object does not exist"), "{missing}");
    assert!(!dir.path().join("copy.db").exists());
}
