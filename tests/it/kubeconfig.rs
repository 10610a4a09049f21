//! Which kubeconfig Kontiki's commands use, and its `proxy-url` and `tls-server-name`.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use kontiki_tests::Cluster;
use kontiki_tests::cluster::kontiki_binary;
use serde_json::Value;

/// Starts an HTTP proxy that connects every tunnel to the requested port on loopback.
fn start_proxy() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let port = head[0].split([':', ' ']).nth(2).unwrap();
            let server = TcpStream::connect(format!("127.0.0.1:{port}")).unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            for (from, to) in [(&client, &server), (&server, &client)] {
                let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().unwrap());
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    address
}

#[test]
fn commands_follow_the_kubeconfig() {
    let cluster = Cluster::start(1, 1);
    commands_agree_on_the_cluster_and_name_it(&cluster);
    version_waits_for_a_slow_credential_plugin(&cluster);
    kubeconfig_may_be_a_pipe(&cluster);
    commands_use_the_proxy_and_verify_the_server_name(&cluster);
}

fn kubeconfig_may_be_a_pipe(cluster: &Cluster) {
    for command in ["status", "history node/node-1"] {
        let script = format!(r#"cat "$1" | KUBECONFIG=/dev/stdin "$0" {command}"#);
        let output = Command::new("sh")
            .arg("-c")
            .arg(script)
            .arg(kontiki_binary())
            .arg(cluster.file("kubeconfig"))
            .env("HOME", cluster.file(""))
            .env_remove("KONTIKI_DATA_DIR")
            .output()
            .unwrap();
        assert!(!output.stdout.is_empty(), "{output:?}");
    }
}

fn version_waits_for_a_slow_credential_plugin(cluster: &Cluster) {
    // The plugin takes longer than the server may, and fails, so nothing connects.
    let config = "current-context: a
contexts: [{name: a, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: 'https://a.invalid', certificate-authority-data: Q0E=}}]
users: [{name: u, user: {exec: {command: sh, args: [-c, 'sleep 3.5; exit 7']}}}]";
    let path = cluster.file("slow-plugin");
    std::fs::write(&path, config).unwrap();
    let output = Command::new(kontiki_binary())
        .args(["version", "--kubeconfig"])
        .arg(path)
        .output()
        .unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("exit status: 7"), "{stderr}");
}

fn commands_agree_on_the_cluster_and_name_it(cluster: &Cluster) {
    // Its CA is not valid, so a command that uses it fails before it connects.
    let other = cluster.file(".kube/config");
    let config = "current-context: prod
contexts: [{name: prod, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {server: 'https://prod.invalid', certificate-authority-data: Q0E=}}]
users: [{name: u}]";
    std::fs::create_dir(cluster.file(".kube")).unwrap();
    std::fs::write(&other, config).unwrap();
    std::os::unix::fs::symlink(".", cluster.file(".kontiki")).unwrap();
    let run = |kubeconfig: &Path, args: &[&str]| {
        let output = Command::new(kontiki_binary())
            .args(args)
            .env("HOME", cluster.file(""))
            .env_remove("KONTIKI_DATA_DIR")
            .env("KUBECONFIG", kubeconfig)
            .output()
            .unwrap();
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
    };
    for command in [&["status"][..], &["history", "node/node-1"]] {
        let [stdout, stderr] = run(&other, command);
        assert_eq!(stdout, "");
        let note = "note: using the cluster at https://prod.invalid (context prod)";
        assert!(stderr.contains(note), "{stderr}");
        assert!(stderr.contains("/kubeconfig --context kontiki"), "{stderr}");
    }
    let [_, stderr] = run(&cluster.file("misspelled"), &["status"]);
    assert!(stderr.contains("/misspelled"), "{stderr}");
    let [stdout, stderr] = run(Path::new(""), &["status"]);
    assert!(stdout.contains("PID"), "{stderr}");
    assert!(stderr.contains("add --context prod"), "{stderr}");
    let output = Command::new(kontiki_binary())
        .arg("status")
        .env("KUBECONFIG", &other)
        .env("KONTIKI_DATA_DIR", cluster.file(""))
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("PID"),
        "{output:?}"
    );
    let dir = format!("--data-dir={}", cluster.file("").display());
    for [stdout, stderr] in [
        run(&cluster.file("kubeconfig"), &["status"]),
        run(&other, &["status", &dir]),
    ] {
        assert!(
            stdout.contains("PID") && !stderr.contains("note:"),
            "{stderr}"
        );
    }
}

fn commands_use_the_proxy_and_verify_the_server_name(cluster: &Cluster) {
    let original = std::fs::read_to_string(cluster.file("kubeconfig")).unwrap();
    let proxy = start_proxy();
    let run_with_name = |server_name: &str, command: &[&str]| {
        // Only the proxy can reach this host, and no certificate has its name.
        let mut config: Value = serde_json::from_str(&original).unwrap();
        for entry in config["clusters"].as_array_mut().unwrap() {
            let fields = &mut entry["cluster"];
            let url = fields["server"].as_str().unwrap();
            fields["server"] = url.replace("127.0.0.1", "cluster.invalid").into();
            fields["proxy-url"] = format!("http://{proxy}").into();
            fields["tls-server-name"] = server_name.into();
        }
        let path = cluster.file("proxied-kubeconfig");
        std::fs::write(&path, config.to_string()).unwrap();
        let mut kontiki = Command::new(kontiki_binary());
        let output = kontiki
            .args(command)
            .arg("--kubeconfig")
            .arg(path)
            .output()
            .unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let status = run_with_name("kubernetes", &["status"]);
    assert!(status.contains("leader"), "{status}");
    let rejected = run_with_name("other.invalid", &["status"]);
    assert!(
        rejected.contains("not valid for name \"other.invalid\""),
        "{rejected}"
    );
    // This command uses gRPC. The server answers that it has no service for machines.
    let tokens = run_with_name("kubernetes", &["token", "create", "agent"]);
    assert!(
        tokens.contains("not set up with `kontiki server install`"),
        "{tokens}"
    );
}
