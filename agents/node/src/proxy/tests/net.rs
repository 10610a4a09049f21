//! Network namespaces for tests. Each is destroyed when the thread that runs in it exits.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::Update;
use kontiki_wait::blocking::until_ok;
use nix::sched::{CloneFlags, setns, unshare};

type Job = Box<dyn FnOnce() + Send>;

/// A thread in its own network namespace, which runs the jobs that it is sent.
pub(super) struct Netns {
    pub(super) thread_id: i32,
    jobs: SyncSender<Job>,
}

impl Netns {
    /// Returns `None` if this process may not create a network namespace.
    pub(super) fn new() -> Option<Self> {
        let (jobs, job_receiver): (_, Receiver<Job>) = sync_channel(1);
        let (sender, receiver) = sync_channel(1);
        std::thread::spawn(move || {
            let thread_id =
                unshare(CloneFlags::CLONE_NEWNET).map(|()| nix::unistd::gettid().as_raw());
            sender.send(thread_id).unwrap();
            job_receiver.into_iter().for_each(|job| job());
        });
        let netns = Self {
            thread_id: receiver.recv().unwrap().ok()?,
            jobs,
        };
        netns.sh("ip link set lo up").then_some(netns)
    }

    pub(super) fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = sync_channel(1);
        self.jobs
            .send(Box::new(move || sender.send(job()).unwrap()))
            .unwrap();
        receiver.recv().unwrap()
    }

    /// Like [`Netns::run`], but does not wait for the job to finish.
    pub(super) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        self.jobs.send(Box::new(job)).unwrap();
    }

    pub(super) fn sh(&self, commands: &str) -> bool {
        let commands = format!("set -e\n{commands}");
        self.run(move || {
            Command::new("sh")
                .args(["-c", &commands])
                .status()
                .is_ok_and(|status| status.success())
        })
    }

    /// Replies to each TCP connection with `name` and the client's IP, for the rest of the test.
    pub(super) fn serve(&self, name: &'static str, port: u16) {
        // The namespace's own thread may be running a job that does not end.
        let netns = std::fs::File::open(format!("/proc/self/task/{}/ns/net", self.thread_id));
        let bind = std::thread::spawn(move || {
            setns(netns.unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap()
        });
        let listener = bind.join().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let _ = write!(stream, "{name} {}", stream.peer_addr().unwrap().ip());
            }
        });
    }

    /// Connects `times` times and returns the distinct responses and error kinds.
    pub(super) fn probe(&self, address: &str, times: usize) -> BTreeSet<String> {
        let address: SocketAddr = address.parse().unwrap();
        self.run(move || {
            let connect = || -> std::io::Result<String> {
                let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
                let mut response = String::new();
                stream.read_to_string(&mut response)?;
                Ok(response)
            };
            (0..times)
                .map(|_| connect().unwrap_or_else(|error| format!("{:?}", error.kind())))
                .collect()
        })
    }
}

/// A node (10.240.0.11) with two pods (10.244.1.2 and 10.244.1.3), and an external host
/// (10.240.0.1).
pub(super) struct TestNetwork {
    pub(super) node: Netns,
    pub(super) pods: [Netns; 2],
    pub(super) outside: Netns,
}

impl TestNetwork {
    pub(super) fn new() -> Option<Self> {
        let skip = || {
            kontiki_skip::skip(
                "creating network namespaces requires root and the ip and nft commands",
            )
        };
        let has_nft = Command::new("nft")
            .arg("--version")
            .stdout(Stdio::null())
            .status()
            .is_ok();
        let (Some(node), Some(one), Some(two), Some(outside), true) = (
            Netns::new(),
            Netns::new(),
            Netns::new(),
            Netns::new(),
            has_nft,
        ) else {
            skip();
            return None;
        };
        for (i, pod) in [(2, &one), (3, &two)] {
            let link = format!(
                "ip link add p{i} type veth peer name eth0 netns {}\nip addr add 10.244.1.1/32 \
                 dev p{i}",
                pod.thread_id
            );
            assert!(node.sh(&format!(
                "{link}\nip link set p{i} up\nip route add 10.244.1.{i} dev p{i}"
            )));
            let routes =
                "ip route add 10.244.1.1 dev eth0 scope link\nip route add default via 10.244.1.1";
            assert!(pod.sh(&format!(
                "ip addr add 10.244.1.{i}/32 dev eth0\nip link set eth0 up\n{routes}"
            )));
        }
        assert!(node.sh(&format!(
            "ip link add eth0 type veth peer name eth0 netns {}\nip addr add \
            10.240.0.11/24 dev eth0",
            outside.thread_id
        )));
        assert!(outside.sh("ip addr add 10.240.0.1/24 dev eth0\nip link set eth0 up"));
        let node_address = "ip link set eth0 up\nip route add default via 10.240.0.1\nip addr add \
            10.96.0.10/32 dev lo";
        assert!(node.sh(&format!(
            "{node_address}\necho 1 > /proc/sys/net/ipv4/ip_forward"
        )));
        one.serve("one", 8080);
        two.serve("two", 8080);
        Some(Self {
            node,
            pods: [one, two],
            outside,
        })
    }

    /// Applies an update as the agent does.
    pub(super) fn apply(&self, update: Update) {
        self.node.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime
                .block_on(crate::proxy::nftables::apply(IpFamily::V4, &update))
                .unwrap();
        });
    }
}

/// Probes `address` until the responses equal `expected`, because the agent applies changes
/// asynchronously.
pub(super) fn wait_for_responses(netns: &Netns, address: &str, expected: &BTreeSet<String>) {
    until_ok(&format!("{address} responds with {expected:?}"), || {
        let responses = netns.probe(address, 8);
        (responses == *expected).then_some(()).ok_or(responses)
    });
}

pub(super) fn responses<const N: usize>(texts: [&str; N]) -> BTreeSet<String> {
    texts.map(str::to_owned).into()
}
