//! A node with real containers: a testbed node in one of the run's network namespaces.

use anyhow::{Context as _, Result};
use kontiki_experiment::fault::Fault;
use kontiki_experiment::fault::Fault as ApplicationFault;
use kontiki_local::host::tool;
use kontiki_local::nodes::StandaloneNode;

use crate::plan::{self, Plan};
use crate::real::disk::Disk;
use crate::real::net;
use crate::real::system::run_scope::RunScope;

pub(crate) struct RealNode {
    pub(crate) machine: StandaloneNode,
    /// The disk of the node's persistent volumes.
    pub(crate) disk: Disk,
    /// Held by a fault that stops the node or its runtime.
    pub(crate) busy: tokio::sync::Mutex<()>,
}

/// Returns whether the nodes' volumes need a disk of their own, which can lose power or be filled.
fn needs_own_disk(plan: &Plan) -> bool {
    let mut on_nodes = plan.schedule.iter().filter(|entry| entry.targets_nodes());
    let mut on_pods = plan.application.schedule.iter();
    on_nodes.any(|entry| matches!(entry.fault, Fault::PowerLoss { .. }))
        || on_pods.any(|entry| matches!(entry.fault, ApplicationFault::VolumeFull { .. }))
}

impl RealNode {
    /// Starts the node with this number, starting at 1, and loads the plan's images. Blocks.
    pub(crate) fn start(scope: &RunScope, plan: &Plan, number: usize) -> Result<Self> {
        let short_name = format!("n{number}");
        let netns = scope.netns(&short_name);
        // Service addresses need some route. This one leads nowhere.
        tool::run_line(&format!(
            "ip -n {netns} route add default via {}",
            net::CLIENTS_IP
        ))?;
        let machine =
            StandaloneNode::new(&scope.dir, number, netns, net::address(&short_name).into())?;
        let kind = if needs_own_disk(plan) {
            plan::Disk::Ext4
        } else {
            plan::Disk::Plain
        };
        let disk = Disk::create_at(scope, &short_name, kind, machine.volumes_dir())
            .context("cannot create the disk that the plan's faults need")?;
        machine.power_on()?;
        let built_in = scope.dir.join("images.tar");
        if !built_in.exists() {
            kontiki_local::image::write_demo_file(&built_in)?;
        }
        for archive in std::iter::once(&built_in).chain(&plan.application.images) {
            // The node has its own /run and /var/log, so it may not see the archive where it is.
            let copy = scope.dir.join("import.tar");
            std::fs::hard_link(archive, &copy)
                .or_else(|_| std::fs::copy(archive, &copy).map(drop))?;
            let imported = machine.import_images(&copy);
            std::fs::remove_file(&copy)?;
            imported.with_context(|| {
                format!(
                    "cannot load {} as an archive of `docker save`",
                    archive.display()
                )
            })?;
        }
        Ok(Self {
            machine,
            disk,
            busy: Default::default(),
        })
    }

    pub(crate) fn agent_flags(&self) -> Vec<String> {
        // Partitions select packets by the nodes' addresses, which only a tunnel gives to those of
        // pods.
        let own = ["--enable-experiments", "--pod-network-backend=vxlan"];
        self.machine
            .agent_flags()
            .into_iter()
            .chain(own.map(str::to_owned))
            .collect()
    }
}
