//! `kontiki chaos real --target`: runs a workload and checks against an existing cluster, injecting
//! only the faults that its operator allows.
//!
//! The run writes only to its own namespace, which is deleted at the end. Every change to a node is
//! covered by a watchdog lease. If this process dies, the watchdog reverts those changes and
//! deletes the namespace.
//!
//! - `api`: the operations on the existing cluster.
//! - `load`: the workload and its checks.
//! - `faults`: the faults that the API allows.

mod api;
mod faults;
mod load;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
pub(crate) use api::ExternalCluster;
use kontiki_base::env::Env;
use kontiki_control::plural::counted;
use kontiki_proto::env::{SystemEnv, terminated};

use super::args::RealArgs;
use super::system::run_scope::RunScope;
use super::system::watchdog::Watchdog;
use super::{out_dir, progress};
use crate::history::{Header, Recorder};
use crate::load::deployment::DeploymentWorkload;
use crate::load::kv::RunContext;
use crate::measure::impact;
use crate::plan::{HumanDuration, KvLoad, Plan};
use crate::verdict::{CommandResult, Findings};

/// The prefix of the run's Kubernetes namespace.
const NAMESPACE_PREFIX: &str = "kontiki-chaos-";

/// Maximum time for the harness's Deployment to become available.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The replicas of the harness's Deployment.
const REPLICAS: u32 = 6;

/// Longer than any run, so that the lease fires only if the harness dies.
const NAMESPACE_LEASE_TTL: Duration = Duration::from_secs(7 * 24 * 3_600);

/// The interval between faults unless `--every` is given.
const DEFAULT_FAULT_INTERVAL: HumanDuration = HumanDuration::secs(15);

const DEFAULT_DURATION: HumanDuration = HumanDuration::secs(60);

/// Runs against the cluster in a kubeconfig.
///
/// # Errors
/// Fails if the run could not be carried out.
pub(crate) async fn run(args: &RealArgs, kubeconfig: &Path) -> Result<CommandResult> {
    validate_fault_flags(args)?;
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let cluster = ExternalCluster::from_kubeconfig(kubeconfig, env.clone()).await?;
    super::collect_garbage(true).await?;
    if let Some(out) = &args.out {
        out_dir::clear(out)?;
    }
    let scope = RunScope::new(env.random_u64()).context("cannot create the run's directory")?;
    let watchdog = Watchdog::start(&scope).context("cannot start the watchdog process")?;
    let namespace = format!("{NAMESPACE_PREFIX}{}", scope.id);
    let undo_args = [
        "chaos",
        "undo",
        "namespace",
        &kubeconfig.display().to_string(),
        &namespace,
    ]
    .map(str::to_owned);
    let lease = watchdog.arm(
        "namespace",
        NAMESPACE_LEASE_TTL,
        &self_command(&undo_args)?
            .iter()
            .map(String::as_str)
            .collect::<Vec<_>>(),
    );
    let result = tokio::select! {
        result = run_workload(args, &cluster, &watchdog, &namespace, &env, kubeconfig) => result,
        () = terminated() => Err(anyhow::anyhow!("interrupted")),
    };
    progress::clear_status();
    let cleanup = cluster.delete_namespace(&namespace).await;
    if let (Err(error), Some(out)) = (&result, &args.out) {
        out_dir::report_unfinished(out, error);
    }
    if cleanup.is_ok() {
        watchdog.disarm(lease);
    }
    // On failure, the pipe closes without `done`, and the watchdog runs every lease that is still
    // armed.
    if result.is_ok() && cleanup.is_ok() {
        watchdog.shut_down();
        let removed = tokio::task::spawn_blocking(move || scope.remove(false))
            .await
            .context("the cleanup task panicked")?;
        removed.context("cleanup is incomplete")?;
    }
    cleanup.with_context(|| format!("cannot delete the namespace {namespace}"))?;
    result
}

/// Rejects flags that request faults which would not be injected.
fn validate_fault_flags(args: &RealArgs) -> Result<()> {
    if let Some(plan) = &args.plan {
        ensure!(
            plan == "calm" && args.allow.is_empty(),
            "--plan {plan} cannot be used with --target: a plan's faults need a cluster that the \
             harness started. Leave out --plan, and choose faults with --allow (pod-delete, \
             node-drain, agent-pause)"
        );
    }
    ensure!(
        args.every.is_none() || !args.allow.is_empty(),
        "--every has no effect with --target unless --allow names faults"
    );
    let interval = args.every.unwrap_or(DEFAULT_FAULT_INTERVAL);
    let duration = args.duration.unwrap_or(DEFAULT_DURATION);
    ensure!(
        args.allow.is_empty() || interval.0 < duration.0,
        "a run of {duration} ends before its first fault, which comes after {interval}; raise \
         --duration or lower --every"
    );
    Ok(())
}

/// Returns a command line that runs the current binary with `args`.
fn self_command(args: &[String]) -> Result<Vec<String>> {
    let binary = std::env::current_exe()
        .context("cannot find the path of the current binary")?
        .display()
        .to_string();
    Ok([binary].into_iter().chain(args.iter().cloned()).collect())
}

async fn run_workload(
    args: &RealArgs,
    cluster: &ExternalCluster,
    watchdog: &Watchdog,
    namespace: &str,
    env: &Arc<dyn Env>,
    kubeconfig: &Path,
) -> Result<CommandResult> {
    let nodes = cluster
        .node_names()
        .await
        .context("cannot list the cluster's nodes")?;
    progress::print_line(&format!(
        "{}, {}; allowed faults: {}; namespace {namespace}",
        counted(cluster.servers.len(), "API endpoint"),
        counted(nodes.len(), "node"),
        args.allowed_faults().as_deref().unwrap_or("none")
    ));
    cluster.create_namespace(namespace).await?;
    let plan = build_plan(args)?;
    let header = Header {
        mode: "real".into(),
        plan: plan.name.clone(),
        seed: plan.seed,
        replay: args.replay_command(plan.seed)?,
        baseline: args.allow.is_empty(),
        members: cluster.urls(),
        started_ms: env.now_wall().0,
        ..Header::default()
    };
    let recorder = match &args.out {
        Some(out) => Recorder::with_file(out, header)
            .with_context(|| format!("cannot write the history to {}", out.display()))?,
        None => Recorder::in_memory(header),
    };
    let load = plan.workload.kv;
    let run = Arc::new(RunContext {
        env: env.clone(),
        started_at: OnceLock::new(),
        stop: AtomicBool::new(false),
        members: Vec::new(),
        seed: plan.seed,
        load,
        recorder,
    });
    let pods = DeploymentWorkload::create_with(cluster.client.clone(), namespace, REPLICAS).await?;
    let elapsed = pods
        .wait_until_available(env.as_ref(), CONVERGENCE_TIMEOUT)
        .await
        .context("the Deployment did not become available before any fault was injected")?;
    progress::print_line(&format!(
        "Deployment with {REPLICAS} replicas available after {:.1} s",
        elapsed.as_secs_f64()
    ));
    let start_revision = cluster.current_revision(namespace).await?;
    run.start_clock();
    let mut clients = tokio::task::JoinSet::new();
    for id in 0..load.clients {
        clients.spawn(load::run_client(
            run.clone(),
            cluster.clone(),
            namespace.to_owned(),
            id,
        ));
    }
    let injector = faults::ExternalInjector {
        run: &run,
        cluster,
        watchdog,
        kubeconfig,
        namespace,
        pods: pods.clone(),
        nodes,
    };
    injector
        .inject(
            &plan,
            &args.allow,
            args.every.unwrap_or(DEFAULT_FAULT_INTERVAL).0,
        )
        .await;
    let converged = pods
        .wait_until_available(env.as_ref(), CONVERGENCE_TIMEOUT)
        .await;
    run.stop.store(true, Ordering::Relaxed);
    while let Some(client) = clients.join_next().await {
        client.context("a client panicked")?;
    }
    load::record_changes(&run, cluster, namespace, start_revision)
        .await
        .context("cannot read the changes in the run's namespace")?;
    let mut history = run
        .recorder
        .finish(run.now())
        .context("cannot finish writing the history file")?;
    let impacts = impact::measure_faults(&history);
    let outcomes = load::run_checks(&history);
    let mut findings = Findings::default();
    findings.add_check_outcomes(&plan, outcomes.clone());
    let untested = faults::untested(&args.allow, &history.faults);
    findings.vacuous.extend(untested);
    findings.evaluate_run(&plan, &history, &impacts, 0, &converged);
    if let Some(out) = &args.out {
        super::write_report(out, &mut history, &outcomes, &findings)?;
    }
    findings.print(&plan, &history, &impacts);
    Ok(findings.to_result(&history, &impacts))
}

/// Builds the plan against which the run is evaluated. It has no schedule: the faults from
/// `--allow` are injected at a fixed interval.
fn build_plan(args: &RealArgs) -> Result<Plan> {
    let mut plan = Plan::find("calm")?;
    plan.name = "target".into();
    plan.seed = args.seed.unwrap_or(1);
    plan.duration = args.duration.unwrap_or(DEFAULT_DURATION);
    plan.workload.kv = KvLoad {
        clients: args.clients.unwrap_or(8),
        keys: 4,
        ..KvLoad::default()
    };
    plan.workload.kv.mix.delete = 0;
    // An existing cluster may be under other load, so slow writes are measured but count as
    // violations only if the operator sets a limit.
    plan.budget.mode = crate::plan::Mode::BeyondModel;
    plan.validate()?;
    Ok(plan)
}

/// Reverts one change to the cluster. The watchdog runs this when a lease fires.
///
/// # Errors
/// Fails if the cluster does not respond.
pub(crate) async fn undo(kind: &str, kubeconfig: &Path, name: &str) -> Result<()> {
    let cluster = ExternalCluster::from_kubeconfig(kubeconfig, Arc::new(SystemEnv::new())).await?;
    match kind {
        "namespace" => cluster.delete_namespace(name).await,
        "cordon" => cluster.uncordon(name).await,
        other => anyhow::bail!("cannot undo {other:?}: expected `namespace` or `cordon`"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::args::tests::parse;
    use super::*;

    #[test]
    fn target_rejects_faults_that_it_would_not_inject() {
        let check = |flags: &str| {
            validate_fault_flags(&parse(&format!("real --target kubeconfig {flags}")))
        };
        for flags in [
            "--plan leader-kill",
            "--plan leader-kill --allow node-drain",
            "--plan calm --allow node-drain",
            "--every 5s",
        ] {
            assert!(
                check(flags).unwrap_err().to_string().contains("--allow"),
                "{flags}"
            );
        }
        for flags in ["", "--plan calm", "--allow node-drain --every 5s"] {
            check(flags).unwrap();
        }
    }

    #[test]
    fn run_must_outlast_the_wait_for_its_first_fault() {
        let check = |flags: &str| {
            validate_fault_flags(&parse(&format!("real --target kubeconfig {flags}")))
        };
        for flags in ["--duration 15s", "--every 2m"] {
            let error = check(&format!("--allow pod-delete {flags}")).unwrap_err();
            assert!(error.to_string().contains("first fault"), "{error}");
        }
        check("--duration 1s").unwrap();
    }
}
