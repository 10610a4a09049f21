//! Lease workload: each client holds a lease with one attached key, renews it for a while, and then
//! revokes it or lets it expire.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use tonic::transport::Channel;

use super::etcd;
use super::kv::{KEY_PREFIX, RunContext, member_channel};
use crate::history::{KvOp, LeaseOp, OpRequest, OpResponse};
use crate::plan::PlanRng;

/// The ID of the first lease client, chosen so that lease and key-value clients have distinct IDs.
pub const FIRST_CLIENT_ID: u16 = 10_000;

const LEASE_TTL_SECS: i64 = 3;

const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(700);

/// An operation that takes longer has an unknown outcome.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

struct LeaseHolder {
    run: Arc<RunContext>,
    id: u16,
    member: usize,
    channels: Vec<Channel>,
    request_count: u64,
}

/// Grants and uses leases until the run stops. Calls `on_granted` for every granted lease.
///
/// # Errors
/// Fails if a member's address is invalid.
pub async fn run_client(
    run: Arc<RunContext>,
    number: u16,
    on_granted: Arc<dyn Fn() + Send + Sync>,
) -> Result<()> {
    let channels = run
        .members
        .iter()
        .map(member_channel)
        .collect::<Result<Vec<_>>>()?;
    let member = usize::from(number) % channels.len();
    let mut rng = PlanRng::new(run.seed, &format!("lease/{number}"));
    let mut holder = LeaseHolder {
        run: run.clone(),
        id: FIRST_CLIENT_ID + number,
        member,
        channels,
        request_count: 0,
    };
    while !run.stop.load(Ordering::Relaxed) {
        // The lease ID is positive and unique in the run.
        let lease =
            i64::try_from(rng.next_u64() >> 16).unwrap_or(1) << 8 | i64::from(number & 0xff);
        let response = holder
            .send(OpRequest::Lease(LeaseOp::Grant {
                id: lease,
                ttl: LEASE_TTL_SECS,
            }))
            .await;
        if !matches!(response, OpResponse::Lease { .. }) {
            holder.switch_member().await;
            continue;
        }
        on_granted();
        holder.use_lease(lease, &mut rng).await;
    }
    Ok(())
}

impl LeaseHolder {
    /// Attaches a key to the lease, sends some keepalives, and then revokes the lease or lets it
    /// expire.
    async fn use_lease(&mut self, lease: i64, rng: &mut PlanRng) {
        let key = format!("{KEY_PREFIX}lease-{}", self.id);
        let value = format!("l{}-{}", self.id, self.request_count);
        self.send(OpRequest::Single(KvOp::Put {
            key,
            value,
            lease,
            prev: false,
        }))
        .await;
        for _ in 0..rng.below(12) {
            self.run.env.sleep(KEEPALIVE_INTERVAL).await;
            if self.run.stop.load(Ordering::Relaxed) {
                return;
            }
            match self
                .send(OpRequest::Lease(LeaseOp::KeepAlive { id: lease }))
                .await
            {
                OpResponse::Lease { ttl, .. } if ttl <= 0 => return,
                OpResponse::Lease { .. } => {}
                _ => self.switch_member().await,
            }
        }
        if rng.chance(0.5) {
            self.send(OpRequest::Lease(LeaseOp::Revoke { id: lease }))
                .await;
            return;
        }
        // Let the lease expire: poll its TTL without renewing it.
        for _ in 0..2 * LEASE_TTL_SECS + 2 {
            self.run.env.sleep(KEEPALIVE_INTERVAL).await;
            match self
                .send(OpRequest::Lease(LeaseOp::TimeToLive { id: lease }))
                .await
            {
                OpResponse::Lease { ttl, .. } if ttl <= 0 => return,
                OpResponse::Lease { .. } => {}
                _ => self.switch_member().await,
            }
            if self.run.stop.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    async fn switch_member(&mut self) {
        self.member = (self.member + 1) % self.channels.len();
        self.run.env.sleep(Duration::from_millis(50)).await;
    }

    async fn send(&mut self, request: OpRequest) -> OpResponse {
        self.request_count += 1;
        let id =
            self.run
                .recorder
                .record_request(self.id, self.member, self.run.now(), request.clone());
        let response = etcd::execute(&self.channels[self.member], &request, REQUEST_TIMEOUT).await;
        self.run
            .recorder
            .record_response(id, self.run.now(), response.clone());
        response
    }
}
