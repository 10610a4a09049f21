//! A test cluster that runs real containers through CRI, with kubectl helpers.

use std::path::PathBuf;

use kontiki_skip::have_root;
use kontiki_tests::Cluster;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;

pub(crate) struct CriCluster(pub(crate) Cluster);

impl CriCluster {
    /// Starts one server and `nodes` nodes. Records a skipped test and returns `None` if this host
    /// cannot run containers.
    pub(crate) fn start(nodes: u8) -> Option<Self> {
        Self::start_with(nodes, &[])
    }

    /// Like [`Self::start`], with more flags for `kontiki up`.
    pub(crate) fn start_with(nodes: u8, flags: &[&str]) -> Option<Self> {
        Self::start_with_binary(kontiki_binary(), nodes, flags)
    }

    /// Like [`Self::start_with`], with another build.
    pub(crate) fn start_with_binary(binary: PathBuf, nodes: u8, flags: &[&str]) -> Option<Self> {
        let required = ["containerd", "runc", "nft", "kubectl"];
        if !have_root() || !required.into_iter().all(have) {
            return None;
        }
        let flags = [&["--runtime", "cri"], flags].concat();
        let cluster = Cluster::start_with_binary(binary, 1, nodes, &flags);
        cluster.kontiki(&["image", "demo"]).expect_ok();
        Some(Self(cluster))
    }

    /// Runs kubectl with space-separated arguments, and returns its trimmed stdout. Panics if it
    /// fails.
    pub(crate) fn kubectl(&self, args: &str) -> String {
        self.0
            .kubectl(&args.split(' ').collect::<Vec<_>>())
            .expect_ok()
            .trim()
            .to_owned()
    }

    pub(crate) fn apply(&self, yaml: &str) {
        let file = self.0.file("applied.yaml");
        std::fs::write(&file, yaml).expect("the cluster's data directory should be writable");
        self.0
            .kubectl(&["apply", "-f", &file.to_string_lossy()])
            .expect_ok();
    }

    /// Reruns a kubectl command until its stdout contains `expected`.
    pub(crate) fn wait_for_output(&self, args: &str, expected: &str) {
        eventually(&format!("kubectl {args}: {expected}"), || {
            self.0
                .kubectl(&args.split(' ').collect::<Vec<_>>())
                .stdout
                .contains(expected)
        });
    }
}

impl Drop for CriCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}",
                self.0
                    .kubectl(&["get", "pods,pvc,pv,volumeattachments,events"])
                    .stdout
            );
        }
    }
}
