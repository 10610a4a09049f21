//! Questions about names outside the cluster: what was answered before is remembered, and what many ask at once is asked once.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use hickory_server::proto::op::{Message, Query};
use kontiki_base::env::Env;
use kontiki_base::limits;
use tokio::sync::Semaphore;

use super::cache::{Asked, Cache};
use super::counts::Counts;
use super::upstream::Upstream;

/// Maximum number of forwarded queries that one client can have open, so that a pod that floods a dead zone leaves room for the others.
pub(super) const MAX_OPEN_PER_CLIENT: usize = limits::NAMES_FORWARDED / 4;

/// An answer that is on its way, for everybody who waits for it.
type Coming = Shared<BoxFuture<'static, Option<Message>>>;

/// The way to other name servers.
pub(super) struct Forwarder {
    upstream: Arc<Upstream>,
    cache: Arc<Mutex<Cache>>,
    /// One for everybody who waits.
    room: Semaphore,
    /// Number of open queries by client.
    open: Mutex<BTreeMap<IpAddr, usize>>,
    coming: Mutex<BTreeMap<Asked, Coming>>,
    env: Arc<dyn Env>,
    counts: Arc<Counts>,
}

/// One open query of a client.
struct ClientPermit<'a> {
    open: &'a Mutex<BTreeMap<IpAddr, usize>>,
    client: IpAddr,
}

impl Drop for ClientPermit<'_> {
    fn drop(&mut self) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = open.remove(&self.client).filter(|count| *count > 1) {
            open.insert(self.client, count - 1);
        }
    }
}

impl Forwarder {
    pub(super) fn new(env: Arc<dyn Env>, counts: Arc<Counts>) -> Self {
        Self {
            upstream: Arc::new(Upstream::new(Arc::clone(&env))),
            cache: Arc::new(Mutex::new(Cache::new(limits::NAMES_CACHED))),
            room: Semaphore::new(limits::NAMES_FORWARDED),
            open: Mutex::default(),
            coming: Mutex::default(),
            env,
            counts,
        }
    }

    /// Whom to ask from now on.
    pub(super) fn set_servers(&self, servers: Vec<SocketAddr>) {
        self.upstream.set_servers(servers);
    }

    /// The answer of another server, or one that it gave before. `None`: there is no server, none answers, or too many questions are open.
    pub(super) async fn ask(&self, client: IpAddr, query: &Query, signed: bool, unchecked: bool) -> Option<Message> {
        let asked = Asked::of(query, signed, unchecked);
        let known = self.cache.lock().unwrap_or_else(PoisonError::into_inner).get(&asked, self.env.now_mono());
        if known.is_some() {
            self.counts.cached.one();
            return known;
        }
        let _share = self.client_permit(client)?;
        let _place = self.room.try_acquire().ok()?;
        let answer = self.coming(query, &asked)?.await;
        self.coming.lock().unwrap_or_else(PoisonError::into_inner).remove(&asked);
        answer
    }

    fn client_permit(&self, client: IpAddr) -> Option<ClientPermit<'_>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let count = open.entry(client).or_default();
        if *count >= MAX_OPEN_PER_CLIENT {
            return None;
        }
        *count += 1;
        Some(ClientPermit { open: &self.open, client })
    }

    fn coming(&self, query: &Query, asked: &Asked) -> Option<Coming> {
        let mut all = self.coming.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(coming) = all.get(asked) {
            return Some(coming.clone());
        }
        if !self.upstream.hopeful() {
            return None;
        }
        self.counts.forwarded.one();
        let (upstream, cache, env) = (Arc::clone(&self.upstream), Arc::clone(&self.cache), Arc::clone(&self.env));
        let (query, question) = (query.clone(), asked.clone());
        let coming = async move {
            let (answer, size) = upstream.ask(&query, &question).await?;
            cache.lock().unwrap_or_else(PoisonError::into_inner).put(question, &answer, size, env.now_mono());
            Some(answer)
        };
        let coming = coming.boxed().shared();
        all.insert(asked.clone(), coming.clone());
        Some(coming)
    }
}
