//! Faults that invalidate every certificate of an installed cluster: CA rotation, and clocks that
//! jump forward by days.

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{ListRequest, Resource};
use kontiki_proto::etcd::etcdserverpb::RangeRequest;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;

use super::{InjectError, Injector, Proof};
use crate::load::dial::{ServerPort, TlsCredentials};
use crate::real::cluster::credentials::{ClientCredentials, Listener};
use crate::real::cluster::operator::{retry, run_as_admin};
use crate::real::cluster::{Server, with_short_timeouts};

const DAY_MS: i64 = 86_400_000;

/// Sends one read to a server's store and one to its API, each on a new connection, and returns
/// both results.
async fn probe_listeners(
    server: &Server,
    credentials: impl Fn(Listener) -> TlsCredentials,
) -> Result<[Result<(), tonic::Status>; 2]> {
    let channel = |listener, socket_addr: std::net::SocketAddr| {
        ServerPort {
            address: socket_addr.to_string(),
            credentials: Some(credentials(listener)),
        }
        .channel(with_short_timeouts)
    };
    let range = RangeRequest {
        key: "chaos/served".into(),
        ..RangeRequest::default()
    };
    let store = KvClient::new(channel(Listener::STORE, server.client)?)
        .range(range)
        .await
        .map(drop);
    let resource = Some(Resource {
        group: String::new(),
        version: "v1".into(),
        resource: "namespaces".into(),
    });
    let api = ResourcesClient::new(channel(Listener::API, server.api)?)
        .list(ListRequest {
            resource,
            ..ListRequest::default()
        })
        .await
        .map(drop);
    Ok([store, api])
}

impl Injector {
    /// Returns a different server for each attempt, round-robin.
    fn server_for_attempt(&self, attempt: usize) -> &Server {
        &self.cluster.servers[attempt % self.plan.topology.api_servers()]
    }

    /// Saves a copy of the clients' current credentials.
    fn back_up_credentials(&self) -> Result<ClientCredentials, InjectError> {
        if !self.cluster.installed {
            return Err(InjectError::Skipped(
                "the cluster was started with flags, so its certificates are not renewed".into(),
            ));
        }
        let old_credentials = ClientCredentials {
            dir: self.cluster.credentials.dir.join("before"),
            ..self.cluster.credentials.clone()
        };
        old_credentials.copy_from(&self.cluster.credentials.dir)?;
        Ok(old_credentials)
    }

    /// Copies a server's credentials to the clients. Runs on a blocking thread, because the
    /// server's disk may be stalled.
    async fn copy_credentials(&self, server: &Server) -> Result<()> {
        let credentials = self.cluster.credentials.clone();
        let from = server.pki_dir();
        Ok(tokio::task::spawn_blocking(move || credentials.copy_from(&from)).await??)
    }

    /// Gives the clients the working credentials of one of `servers`. They must not keep those of a
    /// server that is being replaced, because its keys are revoked.
    pub(super) async fn use_credentials_of(&self, servers: &[&Server]) -> Result<()> {
        retry(|attempt| async move {
            let server = servers[attempt % servers.len()];
            self.copy_credentials(server).await?;
            let credentials = |listener| self.cluster.credentials.for_listener(listener);
            probe_listeners(server, credentials)
                .await?
                .into_iter()
                .collect::<Result<(), _>>()
                .with_context(|| format!("{} rejects its own certificates", server.name))
        })
        .await
    }

    /// Waits until some server accepts the client certificates copied from it and rejects
    /// `old_credentials`. Returns that server's name.
    async fn wait_for_new_certificates(&self, old_credentials: &ClientCredentials) -> Result<&str> {
        let new_credentials = &self.cluster.credentials;
        retry(|attempt| async move {
            let server = self.server_for_attempt(attempt);
            self.copy_credentials(server).await?;
            let old_results = probe_listeners(server, |listener| TlsCredentials {
                ca: new_credentials.for_listener(listener).ca,
                ..old_credentials.for_listener(listener)
            })
            .await?;
            ensure!(
                old_results.iter().all(Result::is_err),
                "{} still accepts the old certificates",
                server.name
            );
            let new_results =
                probe_listeners(server, |listener| new_credentials.for_listener(listener)).await?;
            new_results
                .into_iter()
                .collect::<Result<(), _>>()
                .with_context(|| {
                    format!(
                        "{} is not serving clients with the new certificates",
                        server.name
                    )
                })?;
            Ok(server.name.as_str())
        })
        .await
    }

    pub(super) async fn rotate_ca(&self) -> Proof {
        let _guard = self.renewal_lock.try_lock().map_err(|_| {
            InjectError::Skipped("another fault is still replacing the certificates".into())
        })?;
        let old_credentials = self.back_up_credentials()?;
        let started_at = self.run.now();
        retry(|attempt| {
            run_as_admin(
                &self.server_for_attempt(attempt).host,
                "ca rotate --keep-old",
            )
        })
        .await?;
        retry(|attempt| self.copy_credentials(self.server_for_attempt(attempt))).await?;
        let old_credentials = &old_credentials;
        retry(|attempt| async move {
            let server = self.server_for_attempt(attempt);
            let is_old_ca_trusted =
                probe_listeners(server, |listener| old_credentials.for_listener(listener))
                    .await?
                    .iter()
                    .any(Result::is_ok);
            probe_listeners(server, |listener| {
                self.cluster.credentials.for_listener(listener)
            })
            .await?
            .into_iter()
            .collect::<Result<(), _>>()?;
            // An earlier attempt may have taken effect despite failing. Repeating the command would
            // then start another rotation.
            if is_old_ca_trusted {
                run_as_admin(&server.host, "ca rotate").await?;
            }
            Ok(())
        })
        .await?;
        let server = self.wait_for_new_certificates(old_credentials).await?;
        Ok(format!(
            "after {:.1} s, {server} accepts the new certificates and rejects the old ones",
            (self.run.now() - started_at) as f64 / 1e9
        ))
    }

    pub(super) async fn clocks_ahead(&self, days: u16) -> Proof {
        let _guard = self.renewal_lock.lock().await;
        let old_credentials = self.back_up_credentials()?;
        let started_at = self.run.now();
        let wall_clock = &self.cluster.credentials.wall_clock;
        if let Some(reason) = &self.cluster.missing.clock {
            return Err(InjectError::Skipped(reason.clone()));
        }
        let offset_ms = wall_clock.jump_forward(i64::from(days) * DAY_MS);
        self.cluster
            .hosts()
            .filter_map(|host| host.clock.as_ref())
            .try_for_each(|clock| clock.set_permanent_offset(offset_ms))?;
        let server = self.wait_for_new_certificates(&old_credentials).await?;
        let elapsed_secs = (self.run.now() - started_at) as f64 / 1e9;
        Ok(format!(
            "advanced the clocks by {days} days; after {elapsed_secs:.1} s, {server} accepts the \
             new certificates and rejects the old ones"
        ))
    }
}
