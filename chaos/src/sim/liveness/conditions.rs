//! The state of every link, disk and process of a cluster, and how it is drawn.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use kontiki_experiment::fault::FaultKind;

use crate::sim::runtime::rng::RngStream;

/// The largest packet that crosses a link with [`LinkFault::SmallPackets`].
pub(crate) const SMALL_PACKET_BYTES: usize = 1_400;

/// The sizes of the clusters that are drawn.
pub(super) const CLUSTER_SIZES: [u8; 5] = [3, 3, 5, 5, 7];

/// The fsync times that are drawn, in milliseconds.
const FSYNC_MS: [u64; 9] = [1, 10, 100, 250, 400, 600, 1_000, 2_000, 3_000];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Process {
    #[default]
    Running,
    Paused,
    /// The machine refuses connections.
    Killed,
    /// The machine is silent.
    PoweredOff,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) process: Process,
    /// How long an fsync takes. With `None`, it never completes.
    pub(crate) fsync: Option<Duration>,
    /// Whether its server cannot connect to the cluster's admission webhook.
    pub(crate) misses_webhook: bool,
}

/// What is wrong with the link from one member to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkFault {
    /// No packet arrives.
    Cut,
    /// A firewall drops the connections that the first member opens.
    Blocked,
    /// Only packets of up to [`SMALL_PACKET_BYTES`] arrive.
    SmallPackets,
    LightLoss,
    HeavyLoss,
}

impl LinkFault {
    /// Returns the share of packets that are lost at random.
    pub(crate) const fn loss_percent(self) -> u32 {
        match self {
            Self::LightLoss => 1,
            Self::HeavyLoss => 50,
            Self::Cut | Self::Blocked | Self::SmallPackets => 0,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Conditions {
    pub(crate) machines: Vec<Machine>,
    /// The faulty links, by sender and receiver.
    pub(crate) links: BTreeMap<(usize, usize), LinkFault>,
    /// Whether a write fails on a server that misses the webhook.
    pub(crate) needs_webhook: bool,
}

impl Conditions {
    pub(super) fn healthy(members: usize) -> Self {
        let machine = Machine {
            process: Process::Running,
            fsync: Some(Duration::from_millis(1)),
            misses_webhook: false,
        };
        Self {
            machines: vec![machine; members],
            links: BTreeMap::new(),
            needs_webhook: true,
        }
    }

    /// Draws conditions. Faults hit `leader` more often than chance would.
    pub(super) fn draw(rng: &mut RngStream, members: usize, leader: usize) -> Self {
        let mut conditions = Self::healthy(members);
        conditions.draw_links(rng, leader);
        conditions.draw_disks(rng, leader);
        let down_ppm = *rng.pick(&[0, 0, 100_000, 250_000]);
        for (member, machine) in conditions.machines.iter_mut().enumerate() {
            if rng.chance(down_ppm * (1 + u32::from(member == leader))) {
                let states = [Process::Paused, Process::Killed, Process::PoweredOff];
                machine.process = *rng.pick(&states);
            }
        }
        conditions
    }

    /// Draws which servers miss the webhook: usually none, or else some or all.
    pub(super) fn draw_webhook(&mut self, rng: &mut RngStream) {
        self.needs_webhook = rng.chance(700_000);
        let miss_ppm = *rng.pick(&[0, 0, 0, 300_000, 700_000, 1_000_000]);
        for machine in &mut self.machines {
            machine.misses_webhook = rng.chance(miss_ppm);
        }
    }

    /// Sets the fault of the links between two members, in both directions.
    pub(super) fn set_link(&mut self, a: usize, b: usize, fault: LinkFault) {
        self.links.extend([((a, b), fault), ((b, a), fault)]);
    }

    fn draw_links(&mut self, rng: &mut RngStream, leader: usize) {
        use LinkFault::{Blocked, Cut, HeavyLoss, LightLoss, SmallPackets};
        let members = self.machines.len();
        let chosen = *rng.pick(&Vec::from_iter(0..members));
        // The probability of a fault on the links of one member, and on all other links.
        let (member, own_ppm, other_ppm) = *rng.pick(&[
            (leader, 0, 0),
            (leader, 0, 0),
            (leader, 200_000, 200_000),
            (leader, 500_000, 500_000),
            (leader, 700_000, 0),
            (leader, 700_000, 300_000),
            (chosen, 0, 1_000_000),
            (chosen, 200_000, 900_000),
        ]);
        let kinds: &[LinkFault] = rng.pick::<&[LinkFault]>(&[
            &[Cut],
            &[Cut],
            &[Blocked],
            &[SmallPackets],
            &[Cut, Blocked, SmallPackets, LightLoss],
            &[Cut, Blocked, SmallPackets, LightLoss, HeavyLoss],
        ]);
        for (a, b) in (0..members).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let is_own = a == member || b == member;
            if !rng.chance(if is_own { own_ppm } else { other_ppm }) {
                continue;
            }
            let fault = *rng.pick(kinds);
            match rng.below(4) {
                0 => self.links.extend([((a, b), fault)]),
                1 => self.links.extend([((b, a), fault)]),
                _ => self.set_link(a, b, fault),
            }
        }
    }

    fn draw_disks(&mut self, rng: &mut RngStream, leader: usize) {
        let draw_fsync = |rng: &mut RngStream| Some(Duration::from_millis(*rng.pick(&FSYNC_MS)));
        let shared = draw_fsync(rng);
        let pattern = rng.below(8);
        for (member, machine) in self.machines.iter_mut().enumerate() {
            machine.fsync = match pattern {
                0 => shared,
                1 => draw_fsync(rng),
                2 if member == leader || rng.chance(300_000) => shared,
                3 if rng.chance(300_000) => None,
                4 if rng.chance(300_000) => draw_fsync(rng).filter(|_| rng.chance(700_000)),
                _ => machine.fsync,
            };
        }
    }

    /// Returns the kind of each fault.
    pub(super) fn faults(&self) -> impl Iterator<Item = &'static str> {
        let links = self.links.values().map(|fault| match fault {
            LinkFault::Cut => FaultKind::Partition.name(),
            LinkFault::Blocked => FaultKind::PortBlock.name(),
            LinkFault::SmallPackets => "loss of large packets",
            LinkFault::LightLoss | LinkFault::HeavyLoss => FaultKind::Loss.name(),
        });
        let processes = self.machines.iter().filter_map(|it| match it.process {
            Process::Running => None,
            Process::Paused => Some(FaultKind::Pause),
            Process::Killed => Some(FaultKind::Crash),
            Process::PoweredOff => Some(FaultKind::PowerLoss),
        });
        let disks = self.machines.iter().filter_map(|it| match it.fsync {
            None => Some(FaultKind::DiskStall),
            Some(fsync) => (fsync > Duration::from_millis(1)).then_some(FaultKind::DiskSlow),
        });
        let webhooks = self.machines.iter().filter(|it| it.misses_webhook);
        let webhooks = webhooks.map(|_| FaultKind::Dependency);
        links.chain(processes.chain(disks).chain(webhooks).map(FaultKind::name))
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (member, machine) in self.machines.iter().enumerate() {
            write!(f, "n{member} {:?}, ", machine.process)?;
            match (machine.misses_webhook, self.needs_webhook) {
                (true, true) => write!(f, "no webhook, ")?,
                (true, false) => write!(f, "no optional webhook, ")?,
                (false, _) => {}
            }
            match machine.fsync {
                Some(fsync) => write!(f, "fsync {fsync:?}; ")?,
                None => write!(f, "fsync hangs; ")?,
            }
        }
        write!(f, "faulty links:")?;
        for (&(from, to), fault) in &self.links {
            if self.links.get(&(to, from)) != Some(fault) {
                write!(f, " {from}>{to} {fault:?}")?;
            } else if from < to {
                write!(f, " {from}-{to} {fault:?}")?;
            }
        }
        Ok(())
    }
}
