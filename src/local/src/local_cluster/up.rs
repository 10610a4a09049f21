//! `kontiki up`: runs a complete development cluster on this machine.

use std::io::Write as _;
use std::io::{Seek as _, SeekFrom};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use futures::future::LocalBoxFuture;
use kontiki_cluster::client::etcd::write_variables;
use kontiki_control::plural::counted;
use nix::sys::signal::Signal;

use super::args::{Runtime, UpArgs};
use super::children::{Group, StateFile};
use super::layout::{Layout, StartupLock, State};
use super::plan::Planner;
use super::signals::Signals;
use super::{down, kubeconfig, layout, load_balancer, node_pool, publish, readiness, sandbox};
use crate::launch::child::log_to;
use crate::launch::cluster::issue_admin;
use crate::nodes;
use crate::nodes::Testbed;

/// Environment variable that marks the background process started by `--detach`.
const DETACHED_ENV: &str = "KONTIKI_DETACHED";

/// How often the supervisor checks that each node's containerd is alive.
const RUNTIME_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the command. All processes of the cluster send their traces to `otlp_endpoint`, if there is
/// one.
pub fn run<'a>(args: &'a UpArgs, otlp_endpoint: Option<&'a str>) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(run_cluster(args, otlp_endpoint))
}

async fn run_cluster(args: &UpArgs, otlp_endpoint: Option<&str>) -> Result<()> {
    args.pool.validate(args.nodes)?;
    if let Some(file) = &args.registries {
        kontiki_cluster::config::node_policy::load_registries(file)?;
    }
    let layout = Layout::open(&args.data_dir)?;
    if std::env::var_os(DETACHED_ENV).is_none() {
        check_sandbox_flags(args, &layout)?;
        sandbox::create(args, &layout).await?;
        if args.detach {
            return detach(args, &layout).await;
        }
    }
    let lock = layout.lock()?;
    // Random ports are reserved, but real nodes also change the host's mounts and firewall.
    let startup_lock = match (args.any_ports, args.runtime) {
        (true, Runtime::Hollow) => None,
        _ => Some(layout::acquire_startup_lock().await?),
    };
    let state = prepare(args, &layout).await?;
    let outcome = supervise_all(args, &layout, state, otlp_endpoint, startup_lock).await;
    drop(lock);
    outcome
}

/// Stops processes left by an earlier `up`, plans the cluster, and saves the state file.
async fn prepare(args: &UpArgs, layout: &Layout) -> Result<State> {
    let previous = layout.load()?;
    if let Some(previous) = &previous {
        down::stop_children(layout, previous).await?;
    }
    let sandbox = previous.as_ref().and_then(|state| state.sandbox.as_ref());
    let (runtime, node_count) = match sandbox {
        Some(sandbox) => ("hollow", sandbox.nodes.len()),
        None => (choose_runtime(args.runtime)?, args.nodes.into()),
    };
    publish::check(&args.publish, runtime == "cri" && args.nodes > 0)?;
    args.containers.prepare(layout, runtime == "cri")?;
    anyhow::ensure!(
        runtime == "cri" || !args.load_balancer_addresses,
        "--load-balancer-addresses needs nodes with real containers, but this cluster simulates its \
         pods"
    );
    let existing_network = previous.as_ref().map(|_| layout.network()).transpose()?;
    let network = args.network.resolve(existing_network)?;
    if let Some(range) = network
        .all_cidrs()
        .find(|range| sandbox.is_none() && nodes::overlaps_node_network(*range))
    {
        bail!("{range} overlaps the addresses of the nodes of `kontiki up`: choose another range");
    }
    kontiki_cluster::client::network::save(&layout.dir, &network)?;
    if runtime != "cri" && previous.as_ref().is_some_and(|p| p.runtime == "cri") {
        // If the previous supervisor was killed, its real nodes would keep running next to the
        // simulated ones.
        let dir = layout.dir.clone();
        if let Err(e) = tokio::task::spawn_blocking(move || Testbed::clean(&dir))
            .await
            .context("the cleanup task panicked")?
        {
            eprintln!("cannot remove all nodes of the previous run: {e}");
        }
    }
    let mut state = match previous {
        // The servers of an existing cluster are Raft voters, so their number cannot change.
        Some(existing) if existing.servers.len() == usize::from(args.servers) => {
            let _held = existing.ensure_ports_are_free()?;
            let nodes = State::plan_with(0, node_count, runtime, args.any_ports)?.nodes;
            State {
                nodes,
                runtime: runtime.into(),
                ..existing
            }
        }
        Some(existing) => bail!(
            "{0} contains a cluster with {1} servers, not {2}: use --servers {1}, or delete the \
             cluster with `kontiki down --purge`",
            layout.dir.display(),
            existing.servers.len(),
            args.servers
        ),
        None => State::plan_with(
            args.servers.into(),
            args.nodes.into(),
            runtime,
            args.any_ports,
        )?,
    };
    state.supervisor =
        i32::try_from(std::process::id()).context("the process ID is out of range")?;
    layout.save(&state)?;
    Ok(state)
}

/// A sandbox must not run the containers of the cluster that it copies.
fn check_sandbox_flags(args: &UpArgs, layout: &Layout) -> Result<()> {
    let existing = layout.load()?.and_then(|state| state.sandbox);
    if existing
        .as_ref()
        .is_some_and(|sandbox| !sandbox.is_restored)
    {
        bail!(
            "the restore of this sandbox has not finished: if it was interrupted, run `kontiki \
             down --purge --data-dir {}`",
            layout.dir.display()
        );
    }
    let is_sandbox = args.sandbox.from.is_some() || existing.is_some();
    if is_sandbox && (args.runtime == Runtime::Cri || args.pool.max_nodes.is_some()) {
        bail!("a sandbox simulates the nodes of its backup: omit --runtime cri and --max-nodes");
    }
    Ok(())
}

fn choose_runtime(requested: Runtime) -> Result<&'static str> {
    match (requested, nodes::preflight()) {
        (Runtime::Hollow, _) => Ok("hollow"),
        (_, Ok(())) => Ok("cri"),
        (Runtime::Cri, Err(missing)) => {
            bail!("cannot run real containers on this machine: {missing}")
        }
        (Runtime::Auto, Err(missing)) => {
            eprintln!(
                "cannot run real containers on this machine, so pods are simulated: {}",
                missing.to_string().replace('\n', "; ")
            );
            Ok("hollow")
        }
    }
}

/// Runs the cluster until it is stopped. Removes the nodes afterwards, even if startup failed
/// partway.
async fn supervise_all(
    args: &UpArgs,
    layout: &Layout,
    state: State,
    otlp: Option<&str>,
    startup_lock: Option<StartupLock>,
) -> Result<()> {
    // Install the signal handlers first: from here on, the process must clean up before it exits.
    let mut signals = Signals::new(args.while_process)?;
    let testbed = match state.runtime.as_str() {
        "cri" => {
            Some(Testbed::plan(&layout.dir, state.nodes.len())?.with_network(layout.network()?))
        }
        _ => None,
    };
    let created = match &testbed {
        Some(testbed) => create_nodes(layout, testbed, &mut signals).await,
        None => Ok(true),
    };
    let outcome = match created {
        Ok(true) => {
            serve(
                args,
                layout,
                state,
                otlp,
                startup_lock,
                testbed.as_ref(),
                &mut signals,
            )
            .await
        }
        Ok(false) => Ok(()),
        Err(e) => Err(e),
    };
    let cleaned = match testbed {
        Some(testbed) => tokio::task::spawn_blocking(move || testbed.down())
            .await
            .context("the cleanup task panicked")?,
        None => Ok(()),
    };
    let cleared = layout.clear_pids();
    outcome?;
    cleaned?;
    cleared
}

/// Starts all processes, and stops them on a signal or a failure.
async fn serve(
    args: &UpArgs,
    layout: &Layout,
    state: State,
    otlp: Option<&str>,
    startup_lock: Option<StartupLock>,
    testbed: Option<&Testbed>,
    signals: &mut Signals,
) -> Result<()> {
    let dns = testbed.map(Testbed::forward_dns).transpose()?;
    let dns = dns.map(tokio::spawn);
    let planner = Planner::new(args, layout, &state, testbed, otlp)?;
    let ca = &planner.cluster.ca;
    let admin = issue_admin(ca)?;
    kubeconfig::write(layout, &state, ca, &admin)?;
    // One endpoint, because `etcdctl snapshot save` accepts no more.
    let store = format!("https://{}", planner.cluster.servers[0].client);
    write_variables(&layout.dir, &store, &ca.ca_cert(), &admin)?;
    let state_file = StateFile::new(layout.clone(), state.clone());
    let pool = node_pool::NodePool::open(layout, &state_file, testbed, planner.spare_nodes()?)?;
    let [servers, agents] =
        [planner.servers()?, planner.agents()?].map(|specs| Group::start(specs, &state_file));
    let targets = planner.cluster.servers.iter().map(|s| s.api).collect();
    let load_balancer = tokio::spawn(load_balancer::run(state.forward, targets));

    let mut failed = None;
    tokio::select! {
        ready = readiness::wait(layout, &state, args.timeout) => match ready {
            Ok(report) => {
                drop(startup_lock);
                report.print(layout, &state);
                tokio::select! {
                    () = signals.wait() => {}
                    result = publish::run(&args.publish, testbed, state.nodes.len()) => failed = Some(result),
                    result = pool.serve(&state) => failed = Some(result),
                    result = supervise_runtimes(testbed) => failed = Some(result),
                    result = load_balancer => failed = Some(result.context("the load balancer panicked").and_then(|r| r)),
                }
            }
            Err(e) => failed = Some(Err(e)),
        },
        () = signals.wait() => {}
        result = supervise_runtimes(testbed) => failed = Some(result),
    }
    print_status(&format!(
        "stopping {} and {}",
        counted(state.nodes.len(), "agent"),
        counted(state.servers.len(), "server")
    ));
    agents.stop().await;
    servers.stop().await;
    pool.close().await;
    dns.iter().for_each(tokio::task::JoinHandle::abort);
    failed.unwrap_or(Ok(()))
}

/// Restarts the containerd of any node on which it dies. Returns only if that panics.
async fn supervise_runtimes(testbed: Option<&Testbed>) -> Result<()> {
    let Some(testbed) = testbed else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(RUNTIME_CHECK_INTERVAL).await;
        let testbed = testbed.clone();
        tokio::task::spawn_blocking(move || testbed.restart_dead_runtimes())
            .await
            .context("restarting containerd panicked")?;
    }
}

/// Prints to stderr and ignores errors, because the terminal may have been closed.
fn print_status(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Creates the nodes and imports their images. Returns `false` if a signal arrived meanwhile.
async fn create_nodes(layout: &Layout, testbed: &Testbed, signals: &mut Signals) -> Result<bool> {
    let archive = layout.images_archive();
    let testbed = testbed.clone();
    let mut creating = tokio::task::spawn_blocking(move || {
        testbed.up()?;
        // Every pod needs the pause image, and there may be no registry, so this binary embeds the
        // pause and demo images.
        crate::image::write_demo_file(&archive)?;
        testbed.import_image(&archive)?;
        anyhow::Ok(())
    });
    tokio::select! {
        created = &mut creating => created.context("setting up the nodes panicked")?.map(|()| true),
        () = signals.wait() => {
            print_status("stopping once node setup has finished");
            // Nodes cannot be removed while they are being created. An error only means that there
            // is less to remove.
            let _ = creating.await;
            Ok(false)
        }
    }
}

/// Returns the error with which the supervisor exited, if it is in its log after the offset
/// `start`.
fn last_error(log_path: &Path, start: u64) -> Option<String> {
    let mut log = std::fs::File::open(log_path).ok()?;
    log.seek(SeekFrom::Start(start)).ok()?;
    let text = format!("\n{}", std::io::read_to_string(log).ok()?);
    Some(text.rsplit_once("\nerror: ")?.1.trim_end().to_owned())
}

/// Runs the same command line as a background process, and waits until the cluster is ready.
async fn detach(args: &UpArgs, layout: &Layout) -> Result<()> {
    layout
        .lock()
        .context("the cluster may already be running; check with `kontiki status`")?;
    // Report runtime problems on the terminal. The supervisor would only write them to its log.
    if layout.load()?.is_none_or(|state| state.sandbox.is_none()) {
        choose_runtime(args.runtime)?;
    }
    let log_path = layout.log_file("up");
    let log_start = log_path.metadata().map_or(0, |metadata| metadata.len());
    let mut command = tokio::process::Command::new(
        std::env::current_exe().context("cannot determine the path of the kontiki binary")?,
    );
    command
        .args(std::env::args_os().skip(1))
        .env(DETACHED_ENV, "1")
        .process_group(0);
    log_to(command.as_std_mut(), &log_path)?;
    let mut child = command.spawn().context("cannot start the supervisor")?;
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .unwrap_or(0);
    let started = async {
        loop {
            if let Some(state) = layout.load()?.filter(|s| s.supervisor == pid) {
                return anyhow::Ok(state);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let ready = async {
        let state = started.await?;
        anyhow::Ok((readiness::wait(layout, &state, args.timeout).await?, state))
    };
    let outcome = tokio::select! {
        ready = ready => ready,
        () = kontiki_proto::env::terminated() => Err(anyhow!("interrupted before the cluster was ready")),
        status = child.wait() => {
            let status = status?;
            let reason = last_error(&log_path, log_start).unwrap_or_else(|| status.to_string());
            bail!("the cluster did not start: {reason}\nIts log is {}", log_path.display())
        }
    };
    match outcome {
        Ok((report, state)) => report.print(layout, &state),
        Err(e) => {
            // A failed command must leave nothing running, and the supervisor's own timeout may
            // expire slightly later.
            down::send_signal(pid, Signal::SIGTERM);
            child
                .wait()
                .await
                .context("cannot wait for the supervisor")?;
            return Err(e);
        }
    }
    Ok(())
}
