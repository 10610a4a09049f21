//! Tests `--registries` with containerd and a minimal registry.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_tests::run;
use kontiki_wait::TIMEOUT;
use serde_json::Value;

use crate::containers::CriCluster;

/// The mirror's address, in the node's own network namespace.
const MIRROR: &str = "127.0.0.1:5099";
/// The registry is a closed port on the node, so only the mirror can provide the image.
const SETTINGS: &str = r#"
mirrors: {"127.0.0.1:1": {endpoint: ["http://127.0.0.1:5099"]}}
configs: {"127.0.0.1:5099": {auth: {username: nodes, password: secret}}}
"#;
/// `nodes:secret`.
const AUTHORIZATION: &str = "Basic bm9kZXM6c2VjcmV0";

/// Answers one request from an OCI image layout. Every tag is the layout's first image.
fn respond(mut stream: TcpStream, layout: &Path) -> std::io::Result<()> {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    if !request.iter().any(|line| line.ends_with(AUTHORIZATION)) {
        let challenge = "WWW-Authenticate: Basic realm=\"test\"";
        return write!(stream, "HTTP/1.0 401 Unauthorized\r\n{challenge}\r\n\r\n");
    }
    let path = request[0].split([' ', '?']).nth(1).unwrap();
    let index: Value = serde_json::from_slice(&std::fs::read(layout.join("index.json"))?)?;
    let digest = match path.rsplit('/').next().unwrap() {
        digest if digest.starts_with("sha256:") => digest,
        _ => index["manifests"][0]["digest"].as_str().unwrap(),
    };
    let body = std::fs::read(layout.join("blobs").join(digest.replace(':', "/")))?;
    write!(
        stream,
        "HTTP/1.0 200 OK\r\nContent-Type: application/vnd.oci.image.manifest.v1+json\r\n\
         Docker-Content-Digest: {digest}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    )?;
    if request[0].starts_with("GET") {
        stream.write_all(&body)?;
    }
    Ok(())
}

fn start_mirror(cluster: &CriCluster, layout: PathBuf) {
    let pid = &cluster.0.state()["nodes"][0]["pid"];
    let netns = std::fs::File::open(format!("/proc/{pid}/ns/net")).unwrap();
    let listen = move || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        TcpListener::bind(MIRROR).unwrap()
    };
    let listener = std::thread::spawn(listen).join().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            if let Err(error) = respond(stream, &layout) {
                eprintln!("the mirror cannot respond: {error}");
            }
        }
    });
}

#[test]
fn node_pulls_from_a_mirror_with_its_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    std::fs::write(path("registries.yaml"), SETTINGS).unwrap();
    let Some(cluster) = CriCluster::start_with(1, &["--registries", &path("registries.yaml")])
    else {
        return;
    };
    cluster
        .0
        .kontiki(&["image", "demo", "--output", &path("demo.tar")])
        .expect_ok();
    let mut tar = Command::new("tar");
    run(
        tar.args(["-xf", "demo.tar"]).current_dir(dir.path()),
        TIMEOUT,
    )
    .expect_ok();
    start_mirror(&cluster, dir.path().to_owned());

    cluster.kubectl("run pulled --image=127.0.0.1:1/team/app:1");
    cluster.wait_for_output(
        "get events",
        "Successfully pulled image \"127.0.0.1:1/team/app:1\"",
    );
}
