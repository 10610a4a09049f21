//! The leases of the faults on this node's pods.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::{Fault, Injector};
use kontiki_experiment::lease::{PodLease, RETENTION};
use parking_lot::{Mutex, MutexGuard};

use super::dns::{DnsFaults, DnsRule};
use super::holder::freezer;
use super::holder_process::HolderProcess;
use super::order::{FaultError, Order};
use super::target::{TargetPod, refuse, running_containers};
use crate::config::NodeConfig;
use crate::host::blocking;
use crate::runtime::PodRuntime;

/// Maximum number of leases on one node. Most of them have a process.
const MAX_LEASES: usize = 128;

#[derive(Default)]
struct Lease {
    holder: Option<HolderProcess>,
    /// The hits that the current holder does not count.
    hits: Arc<AtomicU64>,
}

impl Lease {
    fn hits(&self) -> u64 {
        self.hits.load(Ordering::Relaxed) + self.holder.as_ref().map_or(0, |holder| holder.hits)
    }

    async fn stop_holder(&mut self, env: &dyn Env) {
        if let Some(holder) = self.holder.take() {
            self.hits
                .fetch_add(holder.stop(env).await, Ordering::Relaxed);
        }
    }
}

/// Each lease with the time at which it expires.
type Leases = BTreeMap<String, (MonoTime, Arc<tokio::sync::Mutex<Lease>>)>;

pub(crate) struct FaultLeases {
    env: Arc<dyn Env>,
    runtime: Arc<dyn PodRuntime>,
    serves_dns: bool,
    node_dirs: Vec<PathBuf>,
    state_dir: PathBuf,
    dns: Arc<DnsFaults>,
    leases: Mutex<Leases>,
}

impl FaultLeases {
    pub(crate) fn new(config: &NodeConfig, serves_dns: bool) -> Self {
        Self {
            env: Arc::clone(&config.env),
            runtime: Arc::clone(&config.runtime),
            serves_dns,
            node_dirs: vec![
                "/".into(),
                config.data_dir.clone(),
                config.root_dir().join("pods"),
            ],
            state_dir: config.data_dir.join("faults"),
            dns: Arc::default(),
            leases: Mutex::default(),
        }
    }

    pub(crate) fn dns(&self) -> Arc<DnsFaults> {
        Arc::clone(&self.dns)
    }

    fn lock(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock()
    }

    /// Thaws the containers whose holder was killed together with the previous agent.
    pub(crate) async fn thaw_abandoned_containers(&self) {
        let dir = self.state_dir.clone();
        if let Err(error) = blocking::run(move || freezer::thaw_all_recorded(&dir)).await {
            tracing::error!(%error, "cannot thaw the containers that an experiment has frozen");
        }
    }

    /// Creates or renews a lease, and returns its hits.
    pub(crate) async fn put(
        &self,
        id: &str,
        request: PodLease,
        target: TargetPod<'_>,
    ) -> Result<u64, FaultError> {
        if request.fault.info().injector != Some(Injector::Node) {
            return refuse(format!(
                "{} is not a fault that a node injects",
                request.fault.name()
            ));
        }
        if target.pod.metadata.namespace.as_ref() != Some(&request.namespace) {
            return refuse(format!(
                "the pod is not in the namespace {}",
                request.namespace
            ));
        }
        if self.runtime.is_simulated() && request.fault != (Fault::ContainerKill {}) {
            return refuse("the pods of this node are simulated");
        }
        let ttl = request.term.remaining(self.env.now_wall().0);
        let ttl = ttl.map_err(|late| FaultError::Unavailable(late.to_string()))?;
        let expires = self.env.now_mono().plus(ttl);
        let lease = self.reserve(id, expires)?;
        let mut lease = lease.lock().await;
        match &request.fault {
            Fault::ContainerKill {} => self.kill_once(&lease, &request, target).await?,
            Fault::DnsError { .. } | Fault::DnsDelay { .. } => {
                if !self.serves_dns {
                    return refuse("this node's agent does not serve cluster DNS");
                }
                let hits = Arc::clone(&lease.hits);
                let rule = DnsRule {
                    clients: target.ips()?,
                    fault: request.fault,
                    expires,
                    hits,
                };
                self.dns.set(id, rule);
            }
            _ => self.hold(&mut lease, request, target, expires).await?,
        }
        Ok(lease.hits())
    }

    /// Ends a lease if it exists, and returns its hits.
    pub(crate) async fn delete(&self, id: &str) -> u64 {
        let Some((_, lease)) = self.lock().remove(id) else {
            return 0;
        };
        let mut lease = lease.lock().await;
        self.dns.remove(id);
        lease.stop_holder(self.env.as_ref()).await;
        lease.hits()
    }

    fn reserve(
        &self,
        id: &str,
        expires: MonoTime,
    ) -> Result<Arc<tokio::sync::Mutex<Lease>>, FaultError> {
        let now = self.env.now_mono();
        let mut leases = self.lock();
        for (id, _) in leases.extract_if(.., |_, (expires, _)| expires.plus(RETENTION) < now) {
            self.dns.remove(&id);
        }
        if leases.len() >= MAX_LEASES && !leases.contains_key(id) {
            return Err(FaultError::Unavailable(format!(
                "the node already has {MAX_LEASES} faults"
            )));
        }
        let entry = leases
            .entry(id.to_owned())
            .or_insert_with(|| (expires, Arc::default()));
        entry.0 = expires;
        Ok(Arc::clone(&entry.1))
    }

    async fn kill_once(
        &self,
        lease: &Lease,
        request: &PodLease,
        target: TargetPod<'_>,
    ) -> Result<(), FaultError> {
        if lease.hits() > 0 {
            return Ok(());
        }
        for container in running_containers(target, &target.affected(request)?)? {
            self.runtime
                .stop_container(&container.id, Duration::ZERO)
                .await?;
            lease.hits.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Renews the lease's holder, or starts one if there is none or it has ended.
    async fn hold(
        &self,
        lease: &mut Lease,
        request: PodLease,
        target: TargetPod<'_>,
        expires: MonoTime,
    ) -> Result<(), FaultError> {
        let env = self.env.as_ref();
        let mut order = Order {
            pod_ips: request
                .fault
                .traffic()
                .map(|_| target.ips())
                .transpose()?
                .unwrap_or_default(),
            mount_path: target.mount_path(&request)?,
            processes: Vec::new(),
            node_dirs: self.node_dirs.clone(),
            state_dir: self.state_dir.clone(),
            lease: request,
        };
        let remaining = || HumanDuration(expires.since(env.now_mono()));
        if let Some(holder) = &mut lease.holder {
            order.lease.term.ttl = remaining();
            if holder
                .send(env, &order)
                .await
                .is_some_and(|report| !report.has_ended)
            {
                return Ok(());
            }
            lease.stop_holder(env).await;
        }
        order.processes = target
            .processes(self.runtime.as_ref(), &order.lease)
            .await?;
        order.lease.term.ttl = remaining();
        let report = lease
            .holder
            .insert(self.start_holder()?)
            .send(env, &order)
            .await;
        let died = || FaultError::Unavailable("the process that holds the fault has died".into());
        report.ok_or_else(died)?.error.map_or(Ok(()), Err)
    }

    fn start_holder(&self) -> Result<HolderProcess, FaultError> {
        let (holder, mut child) = HolderProcess::start().map_err(|error| {
            FaultError::Unavailable(format!("cannot start a process for the fault: {error}"))
        })?;
        let record = freezer::record_path(&self.state_dir, child.id().unwrap_or_default());
        let thaw_after_exit = async move {
            let status = child.wait().await;
            if let Err(error) = blocking::run(move || freezer::thaw_recorded(&record)).await {
                tracing::error!(?status, %error, "cannot thaw the containers of an ended fault");
            }
        };
        self.env.spawn("fault holder", Box::pin(thaw_after_exit));
        Ok(holder)
    }
}
