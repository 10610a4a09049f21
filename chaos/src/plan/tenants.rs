//! The plans that run the simulator's workloads with real processes.

use kontiki_experiment::fault::{Direction, Fault, Plane, Shape};

use super::entries::one_shot_entry;
use super::{DurationRange, HumanDuration, KvLoad, Plan, Runtime, Target, Workload};

/// Crashes the leader at the second `first_fault`, and isolates the next one 15 s later.
fn configure(plan: &mut Plan, first_fault: u64) {
    let isolate = Fault::partition(Shape::Isolate, Direction::Both, Plane::Peers);
    let on_leader =
        |fault, at, secs| one_shot_entry(fault, Target::Leader, at, DurationRange::secs(secs));
    plan.schedule = vec![
        on_leader(Fault::Crash {}, first_fault, 2),
        on_leader(isolate, first_fault + 15, 4),
    ];
    plan.topology.nodes = 3;
    plan.workload = Workload {
        kv: KvLoad {
            clients: 2,
            rate: 20,
            ..KvLoad::default()
        },
        ..Workload::default()
    };
}

/// The first fault is late, because the scheduler is timed only while no fault is recent.
pub(super) fn configure_tenants(plan: &mut Plan) {
    configure(plan, 20);
    plan.workload.tenants = true;
}

pub(super) fn configure_devices(plan: &mut Plan) {
    configure(plan, 20);
    plan.workload.devices = true;
}

/// The run outlasts a token of ten minutes that the restarted agent has requested. The faults are
/// early, because mounted files are judged only from two minutes after one.
pub(super) fn configure_dataplane(plan: &mut Plan) {
    configure(plan, 45);
    let duration = DurationRange::secs(3);
    let crash = one_shot_entry(Fault::AgentCrash {}, Target::AnyNode, 25, duration);
    plan.schedule.insert(0, crash);
    plan.duration = HumanDuration::secs(11 * 60);
    plan.topology.nodes = 2;
    plan.topology.runtime = Some(Runtime::Cri);
    plan.workload.services = true;
    plan.workload.mounts = true;
}
