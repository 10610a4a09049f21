//! What a request costs, and for how long. Whatever the schemas say, administrators, the controllers, the nodes' sessions and probes of health never
//! wait: a wrong schema cannot stop the cluster, and can always be mended.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Response};
use kontiki_base::env::Env;
use kontiki_base::{Revision, limits};
use kontiki_registry::flow::defaults::PROBES;
use kontiki_registry::flow::schema::Schema;
use kontiki_registry::rbac::User;
use tokio::sync::oneshot;

use super::gate::Seat;
use crate::core::Core;
use crate::deed::{self, Deed};
use crate::error::Result;
use crate::facts::Facts;
use crate::path::Path;
use crate::tap::tap;

/// A list takes a seat for so many bytes, a transaction for so many writes.
const BYTES_PER_SEAT: usize = 256 << 10;
const WRITES_PER_SEAT: usize = 10;
/// Headers that name the schema and the level of a request.
const HEADERS: [&str; 2] = ["x-kubernetes-pf-flowschema-uid", "x-kubernetes-pf-prioritylevel-uid"];

/// Whether a request asks for the server's health.
pub(crate) fn is_probe(facts: &Facts) -> bool {
    matches!(&facts.path, Path::Other(path) if PROBES.contains(&path.as_str()))
}

/// A request that may run.
#[derive(Default)]
pub(crate) struct Seated {
    schema: Option<Arc<Schema>>,
    seat: Option<Seat>,
    /// Most of its work is the sending.
    is_large: bool,
}

impl Core {
    /// Whether this request may have to wait.
    pub(crate) fn takes_seats(&self, user: &User, facts: &Facts) -> bool {
        let of_api = facts.door != "grpc" || deed::is_in_body(facts);
        self.guards.gate.settings.enabled && of_api && !user.in_group("system:masters") && !is_probe(facts)
    }

    /// Waits until a request may run. A transaction is sorted by its first write.
    pub(crate) async fn seat(&self, user: &User, facts: &Facts, deeds: &[Deed]) -> Result<Seated> {
        let Some(deed) = deeds.first().filter(|deed| !deed.is_connection()) else { return Ok(Seated::default()) };
        let mut seated = Seated { schema: self.guards.gate.schema(user, deed), ..Seated::default() };
        if let Some(schema) = seated.schema.as_ref().filter(|_| self.takes_seats(user, facts)) {
            let wanted = 1 + self.bytes_listed(deed).unwrap_or(0) / BYTES_PER_SEAT + deeds.len() / WRITES_PER_SEAT;
            seated.seat = self.guards.gate.enter(&*self.env, schema, schema.flow(user, deed.target()), wanted as u64).await?;
            seated.is_large = wanted > 1;
        }
        Ok(seated)
    }

    /// What a list looks at, about.
    fn bytes_listed(&self, deed: &Deed) -> Option<usize> {
        let (Path::Resource(path), "list" | "deletecollection") = (&deed.path, deed.verb.as_str()) else { return None };
        let registry = self.registry();
        let row = registry.rows().find(|row| row.plural == path.plural && row.group == path.group).filter(|_| path.name.is_empty())?;
        let cache = self.hub.ready(row)?;
        let (mut count, mut bytes) = cache.size();
        if bytes >= BYTES_PER_SEAT && !path.namespace.is_empty() {
            let (_, objects) = cache.snapshot(row.storage_prefix(Some(&path.namespace)).as_bytes(), || Revision::ZERO);
            (count, bytes) = (objects.len(), objects.iter().map(|object| object.weight()).sum());
        }
        Some(if (1..count).contains(&deed.limit) { bytes / count * deed.limit } else { bytes })
    }
}

impl Seated {
    /// The answer has begun: the seats are free, those of a large one when it has been sent.
    pub(crate) fn answer(self, env: &dyn Env, mut response: Response<Body>) -> Response<Body> {
        for (name, uid) in HEADERS.into_iter().zip(self.schema.iter().flat_map(|schema| &schema.uids)) {
            if let Ok(uid) = HeaderValue::from_str(uid) {
                response.headers_mut().insert(name, uid);
            }
        }
        let Some(seat) = self.seat.filter(|_| self.is_large) else { return response };
        let (sending, sent) = oneshot::channel::<()>();
        // A body that nobody reads is not polled: it cannot watch the time itself.
        let too_slow = env.sleep(Duration::from_secs(limits::SEAT_SEND_SECS));
        let hold = async move {
            futures::future::select(sent, too_slow).await;
            drop(seat);
        };
        env.spawn("list-seats", Box::pin(hold));
        response.map(|body| {
            tap(body, move |_| {
                let _held = &sending;
            })
        })
    }
}
