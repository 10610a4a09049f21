//! Three installed servers and a client, each in a network namespace on one bridge. Every server's
//! machine also runs keepalived, with a floating address of its own.

use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_local::host::{netns, tool};
use kontiki_local::launch::child::Child;
use kontiki_local::launch::wait::retry;
use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

pub(super) const SERVER_COUNT: usize = 3;
pub(super) const KONTIKI_IP: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 5);
pub(super) const KEEPALIVED_IP: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 6);
const CLIENT_IP: Ipv4Addr = Ipv4Addr::new(10, 98, 0, 250);
const JOIN_TIMEOUT: Duration = Duration::from_secs(90);

/// A process with its children, which are killed when this is dropped.
struct Group(Child);

impl Group {
    fn signal(&self, signal: Signal) -> Result<()> {
        match killpg(Pid::from_raw(self.0.pid().cast_signed()), signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(error).context("cannot send a signal"),
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Err(error) = self.signal(Signal::SIGKILL) {
            eprintln!("warning: {error:#}");
        }
    }
}

pub(super) struct Machines {
    keepalived: Option<PathBuf>,
    /// The processes of each machine.
    processes: [Vec<Group>; SERVER_COUNT],
    dir: tempfile::TempDir,
}

fn netns_name(machine: &str) -> String {
    format!("kontiki-bench-{}-{machine}", std::process::id())
}

fn name(server: usize) -> String {
    format!("c{}", server + 1)
}

fn server_ip(server: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 98, 0, 11 + server as u8)
}

/// Returns a command that runs on the machine with this name.
fn on(machine: &str, program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    let path = netns::path(&netns_name(machine));
    command
        .arg(format!("--net={}", path.display()))
        .arg(program);
    command
}

pub(super) fn on_client(program: &Path) -> Command {
    on("client", program)
}

impl Machines {
    pub(super) async fn start(keepalived: Option<PathBuf>) -> Result<Self> {
        let mut machines = Self {
            keepalived,
            processes: Default::default(),
            dir: tempfile::tempdir()?,
        };
        let switch = netns_name("switch");
        netns::create_bridge(&switch)?;
        let servers = (0..SERVER_COUNT).map(|server| (name(server), server_ip(server)));
        for (machine, ip) in servers.chain([("client".into(), CLIENT_IP)]) {
            netns::create(&netns_name(&machine))?;
            netns::connect(&netns_name(&machine), &[ip.into()], &switch, &machine)?;
        }
        for server in 0..SERVER_COUNT {
            let install = |_| machines.install(server);
            retry(JOIN_TIMEOUT, Duration::from_millis(500), install).await?;
            machines.boot(server)?;
        }
        Ok(machines)
    }

    /// Returns a path in the directory of a server's machine.
    pub(super) fn file(&self, server: usize, path: &str) -> PathBuf {
        self.dir.path().join(name(server)).join(path)
    }

    /// Runs a `kontiki` command on a server's machine, and returns its output.
    pub(super) async fn kontiki(&self, server: usize, line: &str) -> Result<String> {
        let mut command = on(&name(server), &std::env::current_exe()?);
        std::fs::create_dir_all(self.file(server, ""))?;
        command
            .args(line.split_whitespace())
            .current_dir(self.file(server, ""));
        command.env("KUBECONFIG", self.file(server, "etc/kontiki/kubeconfig"));
        let output = tokio::process::Command::from(command)
            .kill_on_drop(true)
            .output()
            .await?;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        anyhow::ensure!(output.status.success(), "kontiki failed: {stdout}{stderr}");
        Ok(stdout.into_owned())
    }

    async fn install(&self, server: usize) -> Result<()> {
        let mut line = format!("server install --floating-address {KONTIKI_IP}");
        if server > 0 {
            let join = self.kontiki(0, "token create server").await?;
            join.trim_start_matches("kontiki").clone_into(&mut line);
        }
        let (name, ip) = (name(server), server_ip(server));
        line += &format!(" --no-service --prefix . --name {name} --advertise-address {ip}");
        line += &format!(" --tls-san {KEEPALIVED_IP}");
        self.kontiki(server, &line).await.map(drop)
    }

    /// Kills the processes of a machine, and starts them again.
    pub(super) fn boot(&mut self, server: usize) -> Result<()> {
        self.processes[server].clear();
        let mut kontiki = on(&name(server), &std::env::current_exe()?);
        let config = self.file(server, "etc/kontiki/config.yaml");
        kontiki.args(["server", "--config"]).arg(config);
        let keepalived = self.keepalived.as_deref();
        let keepalived = keepalived.map(|program| self.keepalived_command(server, program));
        for mut command in std::iter::once(kontiki).chain(keepalived.transpose()?) {
            let child = Child::spawn(command.process_group(0), self.file(server, "log"))?;
            self.processes[server].push(Group(child));
        }
        Ok(())
    }

    /// Every setting that keepalived has a default for is left at it.
    fn keepalived_command(&self, server: usize, program: &Path) -> Result<Command> {
        let config = format!(
            "vrrp_instance api {{\n interface eth0\n virtual_router_id 51\n \
             virtual_ipaddress {{\n {KEEPALIVED_IP}\n }}\n}}\n"
        );
        // The PID files of a process that was killed would stop the next one.
        let dir = tempfile::tempdir_in(self.file(server, ""))?.keep();
        std::fs::write(dir.join("conf"), config)?;
        let mut command = on(&name(server), program);
        command.args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"]);
        for (flag, file) in [
            ("--use-file", "conf"),
            ("--pid", "pid"),
            ("--vrrp_pid", "vrrp"),
        ] {
            command.arg(flag).arg(dir.join(file));
        }
        Ok(command)
    }

    pub(super) fn signal(&self, server: usize, signal: Signal) -> Result<()> {
        self.processes[server]
            .iter()
            .try_for_each(|group| group.signal(signal))
    }

    /// Connects a machine to the bridge, or disconnects it. Its link keeps its carrier.
    pub(super) fn set_connected(&self, server: usize, is_connected: bool) -> Result<()> {
        let master = if is_connected {
            "master br0"
        } else {
            "nomaster"
        };
        let (switch, port) = (netns_name("switch"), name(server));
        tool::run_line(&format!("ip -n {switch} link set dev {port} {master}"))?;
        Ok(())
    }

    /// Returns the machines whose kernels have `address`.
    pub(super) fn owners(&self, address: Ipv4Addr) -> Result<Vec<usize>> {
        let has_address = || {
            let mut addresses = nix::ifaddrs::getifaddrs()?.filter_map(|found| found.address);
            Ok(addresses.any(|found| {
                found
                    .as_sockaddr_in()
                    .is_some_and(|v4| v4.ip() == IpAddr::V4(address))
            }))
        };
        let mut owners = Vec::new();
        for server in 0..SERVER_COUNT {
            if netns::run_in(&netns_name(&name(server)), has_address)? {
                owners.push(server);
            }
        }
        Ok(owners)
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.processes = Default::default();
        let others = ["client", "switch"].map(String::from);
        for machine in (0..SERVER_COUNT).map(name).chain(others) {
            if let Err(error) = netns::delete(&netns_name(&machine)) {
                eprintln!("warning: {error}");
            }
        }
    }
}
