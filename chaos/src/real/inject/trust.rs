//! Faults that end every certificate of an installed cluster: new authorities, and clocks that leap.

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{ListRequest, Resource};
use kontiki_proto::etcd::etcdserverpb::RangeRequest;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;

use super::{Miss, Proof, Stage};
use crate::load::dial::{Credentials, Port};
use crate::real::access::{Access, Door};
use crate::real::operator::{administer, persist};
use crate::real::world::{Server, watchful};

const DAY_MS: i64 = 86_400_000;

/// Reads from a server's store and from its API, each on a new connection.
async fn knock(server: &Server, credentials: impl Fn(Door) -> Credentials) -> Result<[Result<(), tonic::Status>; 2]> {
    let channel = |door, at: std::net::SocketAddr| Port { address: at.to_string(), credentials: Some(credentials(door)) }.channel(watchful);
    let range = RangeRequest { key: "chaos/served".into(), ..RangeRequest::default() };
    let store = KvClient::new(channel(Door::STORE, server.client)?).range(range).await.map(drop);
    let resource = Some(Resource { group: String::new(), version: "v1".into(), resource: "namespaces".into() });
    let api =
        ResourcesClient::new(channel(Door::API, server.api)?).list(ListRequest { resource, ..ListRequest::default() }).await.map(drop);
    Ok([store, api])
}

impl Stage {
    /// A server for each attempt.
    fn in_turn(&self, turn: usize) -> &Server {
        &self.world.servers[turn % self.world.servers.len()]
    }

    /// Puts a copy of the clients' certificates aside.
    fn keep_access(&self) -> Result<Access, Miss> {
        if !self.world.installed {
            return Err(Miss::Skipped("the cluster was started by flags, and nobody renews its certificates".into()));
        }
        let before = Access { dir: self.world.access.dir.join("before"), ..self.world.access.clone() };
        before.copy(&self.world.access.dir)?;
        Ok(before)
    }

    /// Gives the clients the certificates of a server, which may be on a disk that stalls.
    async fn copy_access(&self, server: &Server) -> Result<()> {
        let (access, from) = (self.world.access.clone(), server.pki());
        Ok(tokio::task::spawn_blocking(move || access.copy(&from)).await??)
    }

    /// Waits until a server takes its own certificates from the clients, and not those of `before`. Its name.
    async fn renewed(&self, before: &Access) -> Result<&str> {
        let now = &self.world.access;
        persist(|turn| async move {
            let server = self.in_turn(turn);
            self.copy_access(server).await?;
            let old = knock(server, |door| Credentials { ca: now.to(door).ca, ..before.to(door) }).await?;
            ensure!(old.iter().all(Result::is_err), "{} takes certificates of before", server.name);
            let new = knock(server, |door| now.to(door)).await?;
            new.into_iter().collect::<Result<(), _>>().with_context(|| format!("{} does not serve", server.name))?;
            Ok(server.name.as_str())
        })
        .await
    }

    pub(super) async fn rotate_authorities(&self) -> Proof {
        let _alone = self.renewing.try_lock().map_err(|_| Miss::Skipped("the certificates are still being replaced".into()))?;
        let (before, began) = (self.keep_access()?, self.run.now());
        persist(|turn| administer(&self.in_turn(turn).host, "authority rotate --keep-old")).await?;
        persist(|turn| self.copy_access(self.in_turn(turn))).await?;
        let before = &before;
        persist(|turn| async move {
            let server = self.in_turn(turn);
            let still_believed = knock(server, |door| before.to(door)).await?.iter().any(Result::is_ok);
            knock(server, |door| self.world.access.to(door)).await?.into_iter().collect::<Result<(), _>>()?;
            // An attempt that has failed may have been obeyed: then this one would begin another rotation.
            if still_believed {
                administer(&server.host, "authority rotate").await?;
            }
            Ok(())
        })
        .await?;
        let server = self.renewed(before).await?;
        Ok(format!("after {:.1} s {server} takes new certificates, and refuses those of before", (self.run.now() - began) as f64 / 1e9))
    }

    pub(super) async fn clocks_ahead(&self, days: u16) -> Proof {
        let _alone = self.renewing.lock().await;
        let (before, began, calendar) = (self.keep_access()?, self.run.now(), &self.world.access.calendar);
        if let Some(why) = &self.world.lacks.clock {
            return Err(Miss::Skipped(why.clone()));
        }
        let ahead = calendar.leap(i64::from(days) * DAY_MS);
        self.world.hosts().filter_map(|host| host.clock.as_ref()).try_for_each(|clock| clock.set_ahead(ahead))?;
        let server = self.renewed(&before).await?;
        let took = (self.run.now() - began) as f64 / 1e9;
        Ok(format!("{days} days later; after {took:.1} s {server} takes new certificates, and refuses those of before"))
    }
}
