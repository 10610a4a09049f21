//! systemd-logind's inhibitor locks and shutdown signal, through `systemd-inhibit` and `busctl`.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_base::env::Env;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::command::run;

/// The drop-in that raises logind's limit on delays. The last name in lexical order wins, and
/// Ubuntu ships one that starts with `unattended-upgrades`.
pub(crate) const DELAY_DROP_IN: &str = "/run/systemd/logind.conf.d/zz-kontiki.conf";
const SERVICE: &str = "org.freedesktop.login1";
const OBJECT: &str = "/org/freedesktop/login1";
const INTERFACE: &str = "org.freedesktop.login1.Manager";
/// logind reloads its configuration asynchronously.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_RELOAD_POLLS: usize = 15;

async fn property(name: &str) -> Result<Value> {
    let args = [
        "--json=short",
        "get-property",
        SERVICE,
        OBJECT,
        INTERFACE,
        name,
    ];
    let mut reply: Value = serde_json::from_str(&run("busctl", &args, "").await?)
        .with_context(|| format!("cannot parse logind's property {name}"))?;
    Ok(reply["data"].take())
}

/// Returns whether the host has begun to shut down or to reboot.
pub(crate) async fn is_shutting_down() -> Result<bool> {
    let value = property("PreparingForShutdown").await?;
    value
        .as_bool()
        .context("logind's PreparingForShutdown is not a boolean")
}

async fn max_delay() -> Result<Duration> {
    let micros = property("InhibitDelayMaxUSec").await?.as_u64();
    let micros = micros.context("logind's InhibitDelayMaxUSec is not a number")?;
    Ok(Duration::from_micros(micros))
}

/// Makes logind wait at least `delay` for inhibitor locks.
pub(crate) async fn raise_max_delay(delay: Duration, env: &dyn Env) -> Result<()> {
    if max_delay().await? >= delay {
        return Ok(());
    }
    let seconds = delay.as_millis().div_ceil(1_000);
    let write = async {
        tokio::fs::create_dir_all(std::path::Path::new(DELAY_DROP_IN).with_file_name("")).await?;
        tokio::fs::write(
            DELAY_DROP_IN,
            format!("[Login]\nInhibitDelayMaxSec={seconds}\n"),
        )
        .await
    };
    write
        .await
        .with_context(|| format!("cannot write {DELAY_DROP_IN}"))?;
    reload().await?;
    for _ in 0..MAX_RELOAD_POLLS {
        env.sleep(RELOAD_POLL_INTERVAL).await;
        if max_delay().await? >= delay {
            return Ok(());
        }
    }
    anyhow::bail!(
        "logind waits only {:?}, because another file overrides {DELAY_DROP_IN}: set \
         InhibitDelayMaxSec={seconds} there",
        max_delay().await?
    )
}

/// Makes logind read its configuration again.
pub(crate) async fn reload() -> Result<()> {
    let args = [
        "kill",
        "--signal=HUP",
        "--kill-who=main",
        "systemd-logind.service",
    ];
    run("systemctl", &args, "").await?;
    Ok(())
}

/// Starts a command that exits at the end of its input, which is when the `Child` is dropped.
fn spawn(program: &str, args: &[&str]) -> Result<(Child, Lines<BufReader<ChildStdout>>)> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {program}"))?;
    let stdout = child.stdout.take().context("the command has no output")?;
    Ok((child, BufReader::new(stdout).lines()))
}

/// Waits for a line of output. If the command exits instead, fails with its error output.
async fn next_line(child: &mut Child, lines: &mut Lines<BufReader<ChildStdout>>) -> Result<()> {
    let has_line = lines.next_line().await?.is_some();
    let mut message = String::new();
    if let Some(mut stderr) = child.stderr.take_if(|_| !has_line) {
        stderr.read_to_string(&mut message).await?;
    }
    ensure!(has_line, "{}", message.trim());
    Ok(())
}

/// Delays a shutdown until it is dropped. `systemd-inhibit` holds the lock until its command reads
/// the end of its input, so a crash of the agent releases the lock too.
pub(crate) struct InhibitorLock {
    _process: Child,
}

impl InhibitorLock {
    pub(crate) async fn acquire() -> Result<Self> {
        let args = [
            "--what=shutdown",
            "--mode=delay",
            "--who=kontiki",
            "--why=Kontiki needs time to stop the pods of this node",
            "sh",
            "-c",
            "echo locked; read -r line",
        ];
        let (mut child, mut lines) = spawn("systemd-inhibit", &args)?;
        next_line(&mut child, &mut lines)
            .await
            .context("systemd-inhibit failed")?;
        Ok(Self { _process: child })
    }
}

/// Observes the signal `PrepareForShutdown`. Any process can send a signal, so it is only a reason
/// to call [`is_shutting_down`].
pub(crate) struct ShutdownSignals {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl ShutdownSignals {
    pub(crate) fn subscribe() -> Result<Self> {
        // The service manager stops only the agent's main process, so the monitor must end itself
        // when the agent's end of the pipe closes.
        let script = format!(
            "busctl --json=short monitor \
             --match \"type='signal',interface='{INTERFACE}',member='PrepareForShutdown'\" & \
             exec >&- 2>&-; read -r line; kill $!"
        );
        let (child, lines) = spawn("sh", &["-c", &script])?;
        Ok(Self { child, lines })
    }

    /// Waits for the next signal. Fails if the connection to the bus is lost.
    pub(crate) async fn next(&mut self) -> Result<()> {
        let line = next_line(&mut self.child, &mut self.lines).await;
        line.context("busctl monitor exited")
    }
}
