//! `kontiki bench`: the list of benchmarks.

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use futures::future::LocalBoxFuture;
use kontiki_base::build_info::BuildInfo;
use kontiki_cli::OutputArgs;
use kontiki_proto::env::terminated;

use super::{decide, failover, schedule};
use crate::etcd::compare::{EtcdArgs, run_etcd};
use crate::etcd::{history, large, scenario};
use crate::kubernetes;

/// Arguments of `kontiki bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// The benchmark to run
    #[command(subcommand)]
    bench: BenchCommand,
}

/// The available benchmarks.
#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Benchmark an etcd v3 store, alone or against another store
    ///
    /// Runs each scenario alternately on both stores and prints medians, ranges and ratios. The
    /// load generator runs on the same machine, so compare ratios, and check `other processes` in
    /// the output: the CPU that unrelated processes used during the run. CPU time, memory and bytes
    /// written are totals over all members, and are reported only for members on this machine.
    ///
    /// To compare with a real etcd on this machine: `kontiki bench etcd --start`. To compare
    /// running stores: `kontiki bench etcd --endpoints 127.0.0.1:2379 --vs 127.0.0.1:3379`. The
    /// benchmark writes keys under /registry/bench, /registry/range, /registry/pods/bench and
    /// /registry/watched, and refuses the store of a Kubernetes cluster.
    #[command(after_help = scenario::workloads_help())]
    Etcd(Box<EtcdArgs>),
    /// Benchmark a Kubernetes API server, alone or against another server
    ///
    /// Creates pods that no scheduler picks up, in a dedicated namespace. Gets, patches, lists and
    /// watches them, alternating between the servers, and then deletes them. CPU time and memory
    /// are read from the server's /metrics, so connect to a single server, not to a load balancer.
    ///
    /// Further tables compare the protocols: REST with JSON, REST with protobuf, and typed gRPC.
    /// Their clients decode every pod, and their CPU time counts too.
    Kube(Box<kubernetes::KubeBenchArgs>),
    /// Benchmark a whole control plane with thousands of simulated nodes
    ///
    /// The load has the shape of upstream's clusterloader2 load test: Deployments with Services,
    /// Secrets and ConfigMaps are created, scaled, rolled and deleted. The nodes run in this
    /// process and report their pods as running without starting containers. They are tainted, but
    /// real nodes add routes to them. A cluster that runs pods outside kube-system must therefore
    /// be named with --context or --kubeconfig.
    ///
    /// Start with `kontiki bench cluster --start --nodes 100`. With --kube-apiserver, the
    /// kube-controller-manager and kube-scheduler in the same directory are started too, and the
    /// same load runs on them afterwards.
    Cluster(Box<kubernetes::cluster::ClusterArgs>),
    /// Count a server's instructions for a create, a binding, a status update and a watch event
    ///
    /// Starts one server under Valgrind, and counts all of its work for each operation, including
    /// the store, the informers and the history. Unlike times, the counts hardly depend on what else
    /// the machine does. Requires `valgrind` and `vgdb`, and takes a few minutes for each binary.
    Instructions(kubernetes::instructions::InstructionsArgs),
    /// Benchmark many puts to few keys while auto-compaction removes old revisions
    ///
    /// Starts a `kontiki store` cluster in a temporary directory and sends the given number of
    /// puts. Prints disk usage relative to the readable data, before and after a final compaction,
    /// and compares latency in windows with and without compaction. A full run takes 20 minutes or
    /// more: start with `--puts 1000000 --retention 30s`.
    History(Box<history::HistoryArgs>),
    /// Benchmark a store that is larger than its memory limit
    ///
    /// Generates the data of a small and a large store (each key once, in order, bypassing the
    /// WAL). Starts each store with a memory limit that includes the page cache, and prints the
    /// time to the first read and the rate of random reads and writes. Requires root for the memory
    /// limit, and 29 GB of free disk space with the defaults. Start with
    /// `--large 4000 --small 400 --memory 800`: the caches and buffers of a large member take
    /// several hundred megabytes.
    Large(Box<large::LargeArgs>),
    /// Benchmark the scheduler's throughput in a large simulated cluster
    ///
    /// Times filtering, scoring and preemption on one thread, one pod at a time. No API server or
    /// store is involved, so the results exclude the writes that bind pods.
    Schedule(schedule::ScheduleArgs),
    /// Time an RBAC decision with 10,000 bindings, and a node autoscaler decision for 10,000 pods
    Decide(OutputArgs),
    /// Measure how soon the API answers at its floating address after the holder fails, alone or
    /// against keepalived
    ///
    /// Installs three servers in network namespaces, and fails the machine that has the address.
    /// Once another machine has it, a fourth one runs kubectl and curl five times a second until
    /// they succeed. Requires root, kubectl and curl.
    Failover(failover::FailoverArgs),
    /// Measure how long an endpoint change takes to reach the nftables rules of all nodes, with
    /// many Services
    ///
    /// Creates the Services in a dedicated namespace, plus a NodePort Service whose endpoint is
    /// this machine. Changes that endpoint, then connects through every node until the new endpoint
    /// responds. The nodes must be real, and must be able to reach this machine.
    Services(kubernetes::services::ServicesArgs),
}

/// Runs the selected benchmark until it finishes or is interrupted with Ctrl-C.
pub fn run(args: BenchArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_until_interrupted(args))
}

async fn run_until_interrupted(args: BenchArgs) -> Result<()> {
    let profile = BuildInfo::current().profile;
    // This benchmark handles the first Ctrl-C itself: it cleans up, and prints the finished phases.
    let cleans_up = matches!(&args.bench, BenchCommand::Cluster(_));
    let interrupted = async {
        terminated().await;
        if cleans_up {
            terminated().await;
        }
    };
    tokio::select! {
        biased;
        () = interrupted => bail!("benchmark interrupted: the results \
            printed so far are valid, and the processes that it started were killed"),
        result = async {
            match args.bench {
                BenchCommand::Etcd(args) => run_etcd(&args).await,
                BenchCommand::Kube(args) => Box::pin(kubernetes::run(&args)).await,
                BenchCommand::Cluster(args) => Box::pin(kubernetes::cluster::run(&args)).await,
                BenchCommand::Instructions(args) => Box::pin(kubernetes::instructions::run(&args)).await,
                BenchCommand::Services(args) => kubernetes::services::run(&args).await,
                BenchCommand::Failover(args) => Box::pin(failover::run(&args)).await,
                BenchCommand::Decide(output) => decide::run(output, profile),
                BenchCommand::History(args) => history::run(&args).await,
                BenchCommand::Large(args) => large::run(&args).await,
                BenchCommand::Schedule(args) => schedule::run(&args, profile).await,
            }
        } => result,
    }
}
