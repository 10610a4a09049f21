//! `kontiki server`: one control-plane member. Store, API server, controllers and scheduler in one process.
//!
//! The API server reaches its store in process. Controllers run warm on every member, and act where the Raft leader is: leadership is the
//! term that the store tells.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_agents::metrics::Metrics;
use kontiki_agents::session::{self, Caller as SessionCaller, Liveness, SessionConfig};
use kontiki_agents::{Caches, Controllers, ControllersConfig};
use kontiki_apiserver::{ApiConfig, ClientIdentity, ExtraCheck, ExtraMetrics, ServiceCidr, StaticToken, TlsConfig};
use kontiki_apiserver::{ApiHandle, ApiServer, Caller, Guards};
use kontiki_base::Term;
use kontiki_base::env::Env;
use kontiki_client::ApiConfig as ClientConfig;
use kontiki_control::world::Settings;
use kontiki_proto::env::{SystemEnv, terminated};
use kontiki_store::raft::RaftStatus;
use kontiki_store::server::StoreHandle;
use tokio::sync::watch;

use crate::cli::{ServerArgs, TlsArgs};
use crate::machine::installed::{self, Installed};
use crate::machine::upkeep::Upkeep;
use crate::machine::{diagnosis, format, witness};
use crate::memory::Keeper;
use crate::store::{Threads, config, failed, read, reload_on_hangup};

/// Keys that are reconciled at once.
const WORKERS: usize = 8;

/// The client port serves as long as the store does; controllers are told to end first, and have this long.
const GOODBYE: Duration = Duration::from_secs(3);

/// So much of the past can be read and watched, unless the store is larger than this: then less.
const HISTORY: Duration = Duration::from_secs(3600);
const HISTORY_BYTES: u64 = 16 << 30;

/// Runs the command until it is told to end.
pub(crate) async fn run(mut args: ServerArgs) -> Result<()> {
    let installed = Installed::open(&mut args)?;
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let mut store_config = config(&args.member, &args.tls, env.clone())?;
    // The disk is the limit, and the past can be read: nobody else compacts here.
    store_config.quota_backend_bytes = -1;
    (store_config.history_keep, store_config.history_max_bytes) = (HISTORY, HISTORY_BYTES);
    let memory = Keeper::new(args.memory);
    store_config.buffers = memory.buffers();
    installed.iter().for_each(|installed| installed.secure(&mut store_config));
    let guards = args.security.guards(&args.tls.ca, &store_config).await?;
    let store_trusts = crate::security::trusted_by(&store_config);
    let (_threads, store) = Threads::start(store_config).await?;
    crate::status::tell_vitals(store.service(), &args.tls.cert, memory.clone());
    let admitted = tokio::select! {
        admitted = format::admit(store.service(), args.security.format()) => admitted.map(|()| true),
        why = failed(&store) => Err(anyhow::anyhow!("the store stopped: {why}")),
        () = terminated() => Ok(false),
    };
    if !matches!(admitted, Ok(true)) {
        store.shutdown().await;
        return admitted.map(drop);
    }
    let upkeep = Upkeep::new(&args, installed, &store, store_trusts)?;
    if args.machine.witness { witness::run(upkeep, store).await } else { Box::pin(serve(&args, env, store, upkeep, guards, memory)).await }
}

/// All that stands on the store.
async fn serve(
    args: &ServerArgs,
    env: Arc<dyn Env>,
    store: StoreHandle,
    upkeep: Upkeep<'_>,
    guards: Guards,
    memory: Arc<Keeper>,
) -> Result<()> {
    // A leader that has lost its majority must send nodes on to its successor.
    let confirmed = leadership(store.status(), |status| status.leader.and(status.led()));
    let leadership = leadership(store.status(), RaftStatus::led);
    let liveness = Arc::new(Liveness::new(env.clone()));
    let client = upkeep.client();
    let root_ca = String::from_utf8(read(&args.tls.ca)?).context("the certificate authority is not PEM")?;
    let settings = Settings { root_ca_pem: root_ca, ..Settings::default() };
    let metrics = Arc::new(Metrics::default());
    let (acting, holding) = (metrics.writer(), memory.clone());
    let extra_metrics: ExtraMetrics = Arc::new(move |text: &mut String| {
        acting(text);
        holding.describe(text);
        kontiki_store::process::describe(text);
    });
    let caches = Caches::new(&client, env.clone(), metrics, settings)?;
    caches.snapshot().devices.evaluate_with(kontiki_apiserver::device_selector);
    args.node_groups.apply(&caches.autoscaling)?;
    let sessions = session::service(SessionConfig {
        caches: caches.clone(),
        leadership: confirmed,
        liveness: liveness.clone(),
        peers: client,
        server: args.member.name.clone(),
        authorize: Arc::new(authorize),
    })?;
    let sessions = tonic::service::Routes::new(sessions).into_axum_router().reset_fallback();
    let sessions = sessions.merge(crate::status::routes(store.service(), caches.clone()));
    let listed = caches.clone();
    let informers = informers(move || listed.ready(), args, upkeep.client());
    let api = api_config(args, store.kv(), env.clone(), sessions)?;
    let api = ApiConfig { extra_metrics: Some(extra_metrics), extra_checks: vec![informers], guards, ..api };
    let api: ApiHandle = ApiServer::start(upkeep.complete(api).await).await.context("the API server did not start")?;
    caches.share_with(Box::new(api.pods()));
    let (stop, stopped) = watch::channel(false);
    let following = tokio::spawn(caches.clone().run(until(stopped.clone())));
    let controllers = ControllersConfig { caches: caches.clone(), leadership, liveness, workers: WORKERS };
    let mut controllers = tokio::spawn(Controllers::run(controllers, until(stopped)));
    let outcome = tokio::select! {
        () = terminated() => Ok(()),
        () = reload_on_hangup(&store) => Ok(()),
        () = upkeep.run(Some(&api)) => Ok(()),
        () = publish_root_ca(upkeep.clients(), &caches) => Ok(()),
        () = memory.run(&store, &api, &caches) => Ok(()),
        why = failed(&store) => Err(anyhow::anyhow!("the store stopped: {why}")),
        why = format::outgrown(store.service()) => Err(why),
        ended = &mut controllers => match ended.context("the controllers panicked")? {
            Ok(()) => bail!("the controllers ended by themselves"),
            Err(e) => Err(e).context("the controllers did not start"),
        },
    };
    // Whoever leads next begins while this member still ends its work.
    store.hand_over().await;
    upkeep.leave().await;
    let _ = stop.send(true);
    if !controllers.is_finished() {
        let _ = tokio::time::timeout(GOODBYE, controllers).await;
    }
    let _ = tokio::time::timeout(GOODBYE, following).await;
    api.shutdown().await;
    store.shutdown().await;
    outcome
}

/// Pods believe whom this server believes.
async fn publish_root_ca(mut clients: watch::Receiver<Arc<ClientConfig>>, caches: &Caches) {
    while clients.changed().await.is_ok() {
        caches.set_root_ca(String::from_utf8_lossy(&clients.borrow_and_update().ca_pem).into_owned());
    }
}

/// Who may open a node session or relay heartbeats: the node itself, and servers.
fn authorize(extensions: &tonic::Extensions, claimed: SessionCaller<'_>) -> Result<(), String> {
    let Some(Caller(user)) = extensions.get::<Caller>() else { return Err("nobody said who they are".into()) };
    claimed.may_be(&user.name, &user.groups)
}

async fn until(mut stopped: watch::Receiver<bool>) {
    let _ = stopped.wait_for(|stop| *stop).await;
}

/// `Some(term)` while this member leads in `term`.
fn leadership(mut status: watch::Receiver<RaftStatus>, led: fn(&RaftStatus) -> Option<Term>) -> watch::Receiver<Option<Term>> {
    let (sender, receiver) = watch::channel(led(&status.borrow()));
    tokio::spawn(async move {
        while status.changed().await.is_ok() {
            let now = led(&status.borrow_and_update());
            sender.send_if_modified(|known| std::mem::replace(known, now) != now);
        }
        let _ = sender.send(None);
    });
    receiver
}

/// Refuses flags that contradict each other, without touching anything.
pub(crate) fn check(args: &ServerArgs) -> Result<()> {
    installed::check(args)?;
    Ok(config(&args.member, &args.tls, Arc::new(SystemEnv::new()))?.check()?)
}

/// Whether the controllers have read everything. If not, a certificate that was made by hand is the usual cause.
fn informers(caches: impl Fn() -> Result<(), String> + Send + Sync + 'static, args: &ServerArgs, client: ClientConfig) -> ExtraCheck {
    let cert = args.tls.cert.clone();
    let fault = move || diagnosis::certificate(&cert, client.endpoints.first()?);
    ("informers", Arc::new(move || caches().map_err(|missing| fault().unwrap_or(missing))))
}

/// The bearer tokens of a file.
fn tokens(path: &Path) -> Result<Vec<StaticToken>> {
    let text = String::from_utf8(read(path)?).with_context(|| format!("{} is not UTF-8", path.display()))?;
    StaticToken::read(&text).with_context(|| format!("{} has no tokens that can be used", path.display()))
}

fn api_config(args: &ServerArgs, kv: Arc<dyn kontiki_base::kv::Kv>, env: Arc<dyn Env>, sessions: axum::Router) -> Result<ApiConfig> {
    let TlsArgs { ca, cert, key, .. } = &args.tls;
    let (ca_pem, cert_pem, key_pem) = (read(ca)?, read(cert)?, read(key)?);
    Ok(ApiConfig {
        kv,
        env,
        listen: args.listen_api,
        tls: TlsConfig { cert_pem: cert_pem.clone(), key_pem: key_pem.clone(), client_ca_pem: ca_pem.clone() },
        node_client: Some(ClientIdentity { cert_pem, key_pem, ca_pem }),
        service_cidr: ServiceCidr::default(),
        advertise: args.api_endpoints.clone(),
        tokens: args.token_auth_file.as_deref().map(tokens).transpose()?.unwrap_or_default(),
        issuers: args.service_account_issuers.clone(),
        guards: Default::default(),
        extra_routes: Some(sessions),
        extra_metrics: None,
        extra_checks: Vec::new(),
        server_name: args.member.name.clone(),
    })
}
