//! Key-value workload: etcd v3 clients that run put, get, compare-and-swap and delete on a few keys
//! through all members.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use kontiki_base::env::{Env, MonoTime};
use tonic::transport::Channel;

use super::dial::ServerPort;
use super::etcd;
use crate::history::{OpRequest, OpResponse, Record, Recorder};
use crate::plan::{KvLoad, Mix, PlanRng};

/// Prefix of all keys that the workload uses.
pub const KEY_PREFIX: &str = "chaos/";

/// Interval and timeout of HTTP/2 keepalive pings. A client switches members when a ping times out.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// Upper bound of the random delay after a failed request.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(20);

/// An operation that takes longer has an unknown outcome.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// State shared by all clients of a run.
pub struct RunContext {
    /// The source of time.
    pub env: Arc<dyn Env>,
    /// Set by [`Self::start_clock`].
    pub started_at: OnceLock<MonoTime>,
    /// When set, clients finish their current operation and stop.
    pub stop: AtomicBool,
    /// The members' client ports.
    pub members: Vec<ServerPort>,
    /// Determines the clients' random choices.
    pub seed: u64,
    /// The configuration of the key-value workload.
    pub load: KvLoad,
    pub recorder: Recorder,
}

impl RunContext {
    /// Ends the set-up and starts the run's clock, so that recorded times match those of the
    /// schedule. Later calls do nothing.
    pub fn start_clock(&self) {
        if self.started_at.set(self.env.now_mono()).is_ok() {
            let wall_ms = self.env.now_wall().0;
            self.recorder.record(Record::Start { wall_ms });
        }
    }

    /// Returns the nanoseconds since the clock started, or 0 during the set-up.
    pub fn now(&self) -> u64 {
        self.started_at.get().map_or(0, |start| {
            u64::try_from(self.env.now_mono().since(*start).as_nanos()).unwrap_or(u64::MAX)
        })
    }
}

/// Returns a lazily connecting channel to `member`. A call fails immediately while the connection
/// is down.
pub(crate) fn member_channel(member: &ServerPort) -> Result<Channel> {
    member.channel(|endpoint| {
        endpoint
            .connect_timeout(Duration::from_secs(1))
            .timeout(REQUEST_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
    })
}

/// Sends and records random operations until the run stops.
///
/// # Errors
/// Fails if a member's address is invalid.
pub async fn run_client(run: Arc<RunContext>, id: u16) -> Result<()> {
    let members = run
        .members
        .iter()
        .map(member_channel)
        .collect::<Result<Vec<_>>>()?;
    let mut rng = PlanRng::new(run.seed, &format!("client/{id}"));
    let mut mod_revisions = vec![0_i64; run.load.keys as usize];
    let mut request_count = 0_u64;
    // Like a typical etcd client, stay with one member until it fails and then try the next.
    let home = usize::from(id) % members.len();
    let mut member = home;
    let mean_interval = mean_request_interval(&run.load);
    while !run.stop.load(Ordering::Relaxed) {
        let key_index = usize::try_from(rng.below(u64::from(run.load.keys))).unwrap_or(0);
        let request = choose_request(
            &mut rng,
            &run.load.mix,
            key_index,
            id,
            request_count,
            mod_revisions[key_index],
        );
        request_count += 1;
        let op_id = run
            .recorder
            .record_request(id, member, run.now(), request.clone());
        let response = etcd::execute(&members[member], &request, REQUEST_TIMEOUT).await;
        match &response {
            OpResponse::Written { revision } => {
                mod_revisions[key_index] = if request.value().is_some() {
                    *revision
                } else {
                    0
                }
            }
            OpResponse::Read { found, .. } => {
                mod_revisions[key_index] =
                    found.as_ref().map_or(0, |(_, mod_revision)| *mod_revision)
            }
            _ => {}
        }
        let failed = matches!(
            response,
            OpResponse::Unknown { .. } | OpResponse::Refused { .. }
        );
        run.recorder.record_response(op_id, run.now(), response);
        if failed {
            run.env
                .sleep(rng.between(MAX_RETRY_DELAY / 10, MAX_RETRY_DELAY))
                .await;
        }
        if !mean_interval.is_zero() {
            run.env
                .sleep(rng.between(Duration::ZERO, mean_interval * 2))
                .await;
        }
        // Occasionally switch members without a failure, so that every member keeps some clients.
        if failed || rng.below(200) == 0 {
            member = if failed || !returns_to_home_member(id) {
                (member + 1) % members.len()
            } else {
                home
            };
        }
    }
    Ok(())
}

/// Returns whether a client goes back to its initial member when it switches without a failure.
///
/// All other clients move on to the next member, so each of them eventually reaches a partitioned
/// member and blocks there. Without the returning clients, no client would be left to observe that
/// the other members are serving.
pub fn returns_to_home_member(client: u16) -> bool {
    client.is_multiple_of(4)
}

/// Returns the mean delay between a client's operations that yields the plan's total request rate.
fn mean_request_interval(load: &KvLoad) -> Duration {
    if load.rate == 0 {
        Duration::ZERO
    } else {
        Duration::from_secs(1) * u32::from(load.clients) / load.rate
    }
}

fn choose_request(
    rng: &mut PlanRng,
    mix: &Mix,
    key_index: usize,
    client: u16,
    sequence: u64,
    mod_revision: i64,
) -> OpRequest {
    let key = format!("{KEY_PREFIX}k{key_index}");
    let value = format!("c{client}-{sequence}");
    let roll = rng.below(
        u64::from(mix.get) + u64::from(mix.put) + u64::from(mix.cas) + u64::from(mix.delete),
    );
    let get = u64::from(mix.get);
    let put = u64::from(mix.put);
    let cas = u64::from(mix.cas);
    match roll {
        n if n < get => OpRequest::Get { key },
        n if n < get + put => OpRequest::Put { key, value },
        n if n < get + put + cas => OpRequest::Cas {
            key,
            expect: mod_revision,
            value,
        },
        _ => OpRequest::Delete { key },
    }
}
