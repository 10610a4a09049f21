//! Shares the DNS sockets with the [standby process](crate::standby), which gets them as its
//! standard input and output. Queries wait in the sockets until one of the two processes reads them.

use std::convert::Infallible;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::process::parent_id;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_machinery::cidr::IpFamily;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::{TcpListener, UdpSocket};
use tokio::process::Command;

use super::listen::{self, OpenQueries};
use super::settings::Settings;
use super::{address, snapshot};
use crate::host::netfilter::Canary;

/// The agent's heartbeat. A process that has no handler for it yet ignores it.
pub(crate) const HEARTBEAT: Signal = Signal::SIGURG;
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
const RESTART_DELAY: Duration = Duration::from_secs(2);
const RETIREMENT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a retired standby reads the queries that were already in its socket.
const LINGER: Duration = Duration::from_millis(100);
/// Without the Services, the standby can only forward queries. It first gives the agent this long to
/// return.
const UNSYNCED_DELAY: Duration = Duration::from_secs(2);
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Names the chain of the latest agent's standby. It retires the previous standby even if that agent
/// cannot install its rules.
const LATEST_STANDBY_FILE: &str = "standby";

/// Keeps a standby running, and sends it heartbeats. Poll this in the task that reads the sockets,
/// so that the heartbeats stop when that task does. The standby outlives the future.
pub(super) async fn supervise(
    settings: &Settings,
    udp: &UdpSocket,
    tcp: &TcpListener,
    env: &dyn Env,
) -> Infallible {
    let file = settings.data_dir.join(LATEST_STANDBY_FILE);
    if let Err(error) = tokio::fs::write(&file, &settings.standby_chain).await {
        tracing::warn!(file = %file.display(), %error, "cannot tell the previous standby to exit");
    }
    loop {
        match run_child(settings, udp, tcp, env).await {
            Ok(status) => tracing::warn!(%status, "the standby process has exited; restarting it"),
            Err(error) => tracing::warn!(%error, "cannot start the standby process; retrying"),
        }
        env.sleep(RESTART_DELAY).await;
    }
}

async fn run_child(
    settings: &Settings,
    udp: &UdpSocket,
    tcp: &TcpListener,
    env: &dyn Env,
) -> io::Result<ExitStatus> {
    // `/proc/self/exe` is the agent's own binary even if an upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("kontiki")
        .arg("standby")
        .arg(std::process::id().to_string())
        .arg(serde_json::to_string(settings)?)
        .stdin(udp.as_fd().try_clone_to_owned()?)
        .stdout(tcp.as_fd().try_clone_to_owned()?);
    // A supervisor may signal the agent's whole group. Ctrl-C in a terminal must end both.
    if !io::stdin().is_terminal() {
        command.process_group(0);
    }
    // The reader of a pipe would wait for the standby after the agent has exited.
    let stderr = tokio::fs::metadata("/proc/self/fd/2").await?;
    if stderr.file_type().is_fifo() {
        command.stderr(Stdio::null());
    }
    let mut child = command.spawn()?;
    loop {
        if let Some(pid) = child.id()
            && let Err(error) = kill(Pid::from_raw(pid.cast_signed()), HEARTBEAT)
        {
            tracing::debug!(%error, "cannot send a heartbeat to the standby process");
        }
        tokio::select! {
            status = child.wait() => return status,
            () = env.sleep(HEARTBEAT_INTERVAL) => {}
        }
    }
}

/// The DNS server of the standby process. It has no cache in memory while the agent is awake.
pub(crate) struct StandbyServer {
    pub(crate) settings: Settings,
    canary: Canary,
    agent_pid: u32,
    env: Arc<dyn Env>,
}

impl StandbyServer {
    pub(crate) fn new(settings: Settings, agent_pid: u32, env: Arc<dyn Env>) -> Self {
        let chain = settings.standby_chain.clone().leak();
        Self {
            canary: address::standby_canary(IpFamily::of(settings.dns_ip), chain),
            settings,
            agent_pid,
            env,
        }
    }

    /// Answers queries until this standby is retired.
    ///
    /// # Errors
    /// Fails if the standard input and output are not the agent's sockets.
    pub(crate) async fn serve(&self) -> io::Result<()> {
        let Self { settings, env, .. } = self;
        let udp = io::stdin().as_fd().try_clone_to_owned()?;
        let udp = Arc::new(UdpSocket::from_std(udp.into())?);
        let tcp = TcpListener::from_std(io::stdout().as_fd().try_clone_to_owned()?.into())?;
        let (cache, handler) = settings.build(env, &Arc::default(), Arc::default());
        let answer = async {
            if !snapshot::restore(&cache, &settings.data_dir).await {
                env.sleep(UNSYNCED_DELAY).await;
            }
            settings.reload_upstreams(&handler).await;
            let reload = async {
                loop {
                    env.sleep(RELOAD_INTERVAL).await;
                    settings.reload_upstreams(&handler).await;
                }
            };
            tokio::join!(
                listen::serve_udp(Arc::clone(&udp), &handler, env),
                listen::serve_tcp(&tcp, &handler, env),
                reload
            );
        };
        tokio::select! {
            () = answer => {}
            retired = self.retire(&udp) => retired?,
        }
        // A connection would wait in the listener's queue for as long as any descriptor is open.
        if parent_id() != self.agent_pid {
            socket2::SockRef::from(&tcp).shutdown(std::net::Shutdown::Read)?;
        }
        let open = OpenQueries(Arc::downgrade(&handler));
        drop(handler);
        open.drain(env.as_ref()).await;
        Ok(())
    }

    /// Returns whether this standby's agent has exited, and another one serves DNS.
    async fn has_successor(&self) -> bool {
        let file = self.settings.data_dir.join(LATEST_STANDBY_FILE);
        let latest = tokio::fs::read_to_string(file).await;
        parent_id() != self.agent_pid
            && latest.is_ok_and(|chain| chain != self.settings.standby_chain)
    }

    /// Waits until the standby is no longer needed, and then leaves new queries to the next agent.
    async fn retire(&self, udp: &UdpSocket) -> io::Result<()> {
        // A check that fails says nothing about the chain.
        while self.canary.is_in_place().await.unwrap_or(true) && !self.has_successor().await {
            self.env.sleep(RETIREMENT_CHECK_INTERVAL).await;
        }
        // An agent that is only stalled still needs the socket.
        if parent_id() != self.agent_pid {
            // The kernel gives a connected socket no datagrams from other addresses.
            if let Err(error) = udp.connect(udp.local_addr()?).await {
                tracing::debug!(%error, "the DNS address has been removed");
            }
            self.env.sleep(LINGER).await;
        }
        Ok(())
    }
}
