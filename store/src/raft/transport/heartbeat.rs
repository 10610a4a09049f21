//! Heartbeats to a member whose round trip is longer than the heartbeat interval.
//!
//! openraft gives up on a heartbeat when the next one is due. A leader whose quorum needs a distant
//! member would then never see an acknowledgement, and conclude that it has lost that quorum. So an
//! unanswered call stays open, and its response answers a later heartbeat.
//!
//! The leader thereby dates that acknowledgement too late, by at most [`MAX_AGE`]. Safety does not
//! depend on that date: a linearizable read asks the voters itself (`requests::read_index`).

use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::net::NetError;
use openraft::raft::StreamAppendResult;

use crate::raft::task::with_timeout;
use crate::raft::types::{LogId, TypeConfig};
use crate::raft::wire;

/// The response to an older heartbeat is ignored, as after a pause of the leader's process.
const MAX_AGE: Duration = Duration::from_millis(700);

type Reply = Result<Bytes, NetError>;

/// What is known about a heartbeat when its reply arrives.
#[derive(Clone, Copy)]
struct Sent {
    number: u64,
    at: MonoTime,
    prev_log_id: Option<LogId>,
}

/// The unanswered heartbeats of one leader to one member. The RPC's timeout bounds their number.
#[derive(Default)]
pub(super) struct Heartbeats {
    calls: FuturesUnordered<BoxFuture<'static, (Sent, Reply)>>,
    sent: u64,
}

impl Heartbeats {
    /// Returns the reply to `call` if it arrives within `timeout`. Otherwise returns a recent
    /// response to an earlier call that also answers this one, if there is one.
    pub(super) async fn send(
        &mut self,
        env: &dyn Env,
        timeout: Duration,
        prev_log_id: Option<LogId>,
        call: BoxFuture<'static, Reply>,
    ) -> Option<Reply> {
        self.sent += 1;
        let current = Sent {
            number: self.sent,
            at: env.now_mono(),
            prev_log_id,
        };
        self.calls
            .push(Box::pin(call.map(move |reply| (current, reply))));
        let mut late = None;
        let own_reply = async {
            loop {
                match self.calls.next().await? {
                    (sent, reply) if sent.number == current.number => return Some(reply),
                    // A conflict is about the log position of its own request.
                    (sent, Ok(body)) if sent.prev_log_id == prev_log_id || is_success(&body) => {
                        late = Some((sent.at, body))
                    }
                    _ => {}
                }
            }
        };
        let own_reply = with_timeout(env, timeout, own_reply).await.flatten();
        let late = late.filter(|(sent_at, _)| env.now_mono().since(*sent_at) <= MAX_AGE);
        own_reply.or(late.map(|(_, body)| Ok(body)))
    }
}

fn is_success(body: &Bytes) -> bool {
    let result: Result<StreamAppendResult<TypeConfig>, _> =
        wire::decode(body.clone(), wire::get_append_result);
    matches!(result, Ok(Ok(_)))
}
