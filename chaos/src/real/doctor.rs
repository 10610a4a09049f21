//! `kontiki chaos doctor`: tests which faults can be injected on this machine, by trying each
//! prerequisite on temporary resources.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kontiki_base::env::Env;
use kontiki_control::plural::counted;
use kontiki_experiment::fault::{FaultKind, Mode, Prerequisite, Unsynced};
use kontiki_local::host::tool;
use kontiki_proto::env::SystemEnv;

use super::disk::Disk;
use super::disk::faulty_fs::FaultyFs;
use super::net::{self, CLIENTS_NETNS, Net, packet_delay};
use super::system::native;
use super::system::native::ClockPage;
use super::system::run_scope::RunScope;
use crate::plan::{self, PlanRng};
use crate::verdict::{CommandResult, Verdict};

/// All prerequisites that a fault can have.
const PREREQUISITES: &[Prerequisite] = &[
    Prerequisite::Netns,
    Prerequisite::PacketQueue,
    Prerequisite::LoopExt4,
    Prerequisite::Fuse,
    Prerequisite::Compiler,
];

/// Tries every prerequisite and prints the results, with the reason for each failure.
/// The command passes if all of them work.
///
/// # Errors
/// Fails if the run directory cannot be created, or if cleanup is incomplete.
pub async fn run() -> Result<CommandResult> {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    tokio::task::spawn_blocking(move || {
        let scope = RunScope::new(env.random_u64())?;
        let outcomes: Vec<(Prerequisite, Result<String>)> = PREREQUISITES
            .iter()
            .map(|prerequisite| (*prerequisite, try_prerequisite(*prerequisite, &scope)))
            .collect();
        let removed = scope.remove(false);
        let prerequisites: Vec<_> = outcomes.iter().map(Row::of_prerequisite).collect();
        let faults: Vec<_> = FaultKind::on_machines()
            .map(|kind| Row::of_fault(kind, &outcomes))
            .collect();
        println!("{}", table("PREREQUISITE", &prerequisites));
        print!("{}", table("FAULT", &faults));
        removed.context("cleanup is incomplete")?;
        let verdict = if prerequisites.iter().all(|row| row.works) {
            Verdict::Pass
        } else {
            Verdict::Invalid
        };
        Ok(verdict.with(serde_json::json!({ "prerequisites": prerequisites, "faults": faults })))
    })
    .await?
}

#[derive(serde::Serialize)]
struct Row {
    name: &'static str,
    works: bool,
    detail: String,
}

impl Row {
    fn of_prerequisite((prerequisite, outcome): &(Prerequisite, Result<String>)) -> Self {
        Self {
            name: prerequisite.description(),
            works: outcome.is_ok(),
            detail: outcome
                .as_ref()
                .map_or_else(|error| format!("{error:#}"), Clone::clone),
        }
    }

    fn of_fault(kind: FaultKind, outcomes: &[(Prerequisite, Result<String>)]) -> Self {
        let info = kind.info();
        let mut obstacles: Vec<String> = outcomes
            .iter()
            .filter(|(needed, outcome)| outcome.is_err() && info.prerequisites.contains(needed))
            .map(|(needed, _)| format!("needs {}", needed.description()))
            .collect();
        if !kind.supports(Mode::Real) {
            obstacles.push(format!("simulation only: {}", info.limitation));
        }
        Self {
            name: info.name,
            works: obstacles.is_empty(),
            detail: obstacles.join("; "),
        }
    }
}

fn table(title: &str, rows: &[Row]) -> String {
    let cells = rows
        .iter()
        .map(|row| [if row.works { "yes" } else { "no" }, row.name, &row.detail]);
    kontiki_cli::format_table(["WORKS", title, "DETAIL"], cells)
}

fn try_prerequisite(prerequisite: Prerequisite, scope: &RunScope) -> Result<String> {
    match prerequisite {
        Prerequisite::Netns => try_netns(scope),
        Prerequisite::PacketQueue => try_packet_queue(scope),
        Prerequisite::Fuse => try_fuse(scope),
        Prerequisite::LoopExt4 => {
            let disk = Disk::create(scope, "doctor", plan::Disk::Ext4)?;
            let sentinel = disk.write_unsynced_sentinel("doctor")?;
            disk.shut_down()?;
            disk.power_on(Unsynced::Drop, &mut PlanRng::new(1, "doctor"))?;
            Ok(sentinel.verify()?)
        }
        Prerequisite::Compiler => {
            let shim = native::build_clock_shim(&scope.dir)?;
            let page = ClockPage::create(scope.dir.join("clock-doctor"))?;
            page.set_offset(-30_000)?;
            let preload = format!("LD_PRELOAD={}", shim.display());
            let clock_var = format!("KONTIKI_CHAOS_CLOCK={}", page.path().display());
            tool::run(&["env", &preload, &clock_var, "date", "+%s"])?;
            let shifted = page.shifted_reads()?;
            ensure!(shifted > 0, "`date` never called the clock shim");
            Ok(format!("`date` read a shifted time {shifted} times"))
        }
    }
}

/// Creates a test network with namespaces for two members and the clients.
fn create_network(scope: &RunScope) -> Result<Net> {
    ensure!(tool::is_root(), "not running as root");
    Ok(Net::create(scope, &["s1".to_owned(), "s2".to_owned()])?)
}

fn try_netns(scope: &RunScope) -> Result<String> {
    let net = create_network(scope)?;
    let link = [("s1".to_owned(), "s2".to_owned())];
    net.cut(&link, Duration::from_secs(5))?;
    net.probe("s1", "s2")?;
    let dropped = net.dropped_packets(&link)?[0];
    net.heal(&link)?;
    ensure!(dropped > 0, "a cut link dropped no packets");
    Ok(format!("a cut link dropped {}", counted(dropped, "packet")))
}

/// Measures the round trip of a TCP handshake from the clients' namespace to another namespace.
fn measure_round_trip(net: &Net, name: &str) -> Result<Duration> {
    let address = (net::address(name), 5_000);
    let (ready_tx, ready_rx) = std::sync::mpsc::sync_channel(1);
    let server = {
        let net = net.clone();
        let name = name.to_owned();
        std::thread::spawn(move || {
            net.run_in_namespace(&name, move || {
                let listener = std::net::TcpListener::bind(address)?;
                let _ = ready_tx.send(());
                listener.accept().map(drop)
            })
        })
    };
    ready_rx.recv().context("the listener did not start")?;
    let elapsed = net.run_in_namespace(CLIENTS_NETNS, move || {
        let env = SystemEnv::new();
        let start = env.now_mono();
        std::net::TcpStream::connect(address)?;
        Ok(env.now_mono().since(start))
    });
    let _ = server.join();
    Ok(elapsed?)
}

fn try_packet_queue(scope: &RunScope) -> Result<String> {
    ensure!(
        scope.netns_file("s1").exists(),
        "network namespaces are not available"
    );
    let net = Net::existing(scope);
    packet_delay::add_queue_rule(&net.nsenter_args("s2"))?;
    let before = measure_round_trip(&net, "s2")?;
    let delay = Duration::from_millis(40);
    let delay_thread = {
        let net = net.clone();
        std::thread::spawn(move || {
            net.run_in_namespace("s2", move || {
                packet_delay::run(delay, Duration::ZERO, Duration::from_secs(1), 1, || ())
            })
        })
    };
    // Packets are delayed as soon as the queue is open, so a few attempts are enough.
    let mut during = before;
    for _ in 0..20 {
        during = measure_round_trip(&net, "s2")?;
        if during >= delay || delay_thread.is_finished() {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    delay_thread
        .join()
        .map_err(|_| anyhow!("the packet delay thread panicked"))??;
    let before_us = before.as_micros();
    let during_us = during.as_micros();
    ensure!(
        during >= delay,
        "a round trip took only {during_us} us despite the delay"
    );
    Ok(format!(
        "a round trip took {during_us} us, up from {before_us} us"
    ))
}

fn try_fuse(scope: &RunScope) -> Result<String> {
    let disk = FaultyFs::mount(&scope.dir.join("doctor-fuse"))?;
    let disk = Disk::Fuse(Arc::new(disk));
    let prove = || -> Result<String> {
        disk.write_synced_sentinel()?;
        let sentinel = disk.write_unsynced_sentinel("doctor")?;
        disk.power_on(Unsynced::Drop, &mut PlanRng::new(1, "doctor"))?;
        Ok(sentinel.verify()?)
    };
    let proof = prove();
    if let Some(fs) = disk.faulty_fs() {
        fs.unmount()?;
    }
    proof
}
