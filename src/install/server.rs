//! `kontiki server install`: founds a cluster, joins one, or restores one.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_proto::env::SystemEnv;
use kontiki_proto::etcd::etcdserverpb::StatusRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::machine::{JoinRequest, Machine, Nothing};
use serde_json::json;

use super::setup::Setup;
use crate::cli::{ClusterState, Command, ServerArgs};
use crate::config::args::{Daemon, ServerInstallArgs};
use crate::config::file::Settings;
use crate::machine::address::{self, own_url};
use crate::machine::directory::Directory;
use crate::machine::installed::{Installed, Leaf, PKI, STARTED};
use crate::machine::records::AUTHORITIES;
use crate::pki::write_private;
use crate::snapshot::Seed;
use crate::snapshot::cli::S3Args;
use crate::store::{STORE, listen_peer};
use crate::trust::authorities::{Authorities, Ca};
use crate::trust::certificate::{now, private_dir, random};
use crate::trust::pin::Pin;
use crate::trust::token::{Role, Token};

/// Hours for which the tokens live that an installation prints.
const TOKEN_HOURS: i64 = 24;

fn flags(setup: &Setup) -> Result<Box<ServerArgs>> {
    let Command::Server(Daemon::Run(args)) = setup.command()? else { bail!("the settings are not those of a server") };
    crate::server::check(&args)?;
    Ok(args)
}

/// Runs the command.
pub(crate) async fn run(install: ServerInstallArgs, given: Settings) -> Result<()> {
    let mut setup = Setup::begin("server", install.common, given)?;
    let data_dir = flags(&setup)?.member.data_dir;
    let store = data_dir.join(STORE);
    ensure!(setup.token.is_none() || setup.join.is_some() || setup.again, "a token is for joining: name a server with --join");
    let has_run = store.exists();
    if has_run {
        let fresh = !setup.again || install.replace || install.restore.is_some();
        ensure!(!fresh, "{} holds a store: stop its server and move it away, or choose another --data-dir", store.display());
    } else if !setup.again || setup.join.is_some() || install.restore.is_some() {
        Box::pin(enter(&mut setup, install.replace, install.restore.as_deref())).await?;
    }
    let mut args = flags(&setup)?;
    let installed = Installed::open(&mut args)?.context("the settings are not those of an installed server")?;
    let pin = Pin::of(installed.authorities().cert(Ca::Api))?;
    ensure!(
        setup.token.as_ref().is_none_or(|token| token.pin == pin),
        "the token is of another cluster, or older than the authorities: leave it out or, to leave this cluster, stop the server and delete {}",
        data_dir.display()
    );
    if has_run && let Some(url) = &setup.join {
        ensure_member(url, &installed, &store).await?;
    }
    // A server that runs must not be restarted with files that it cannot use.
    let mut member = crate::store::config(&args.member, &args.tls, Arc::new(SystemEnv::new()))?;
    installed.secure(&mut member);
    Box::pin(args.security.guards(&args.tls.ca, &member)).await?;
    setup.save()?;
    write_access(&setup, &args, &installed.dir)?;
    setup.start(async || ready(&args, &installed, pin).await).await?;
    if setup.join.is_none() && !has_run && args.member.initial_cluster_state == ClusterState::New {
        invite(&setup, &installed)?;
    }
    Ok(())
}

/// Lets a server that has a store repeat its `--join` only if it is a member of the cluster at `url`.
///
/// The token cannot decide this: a restored cluster has the API CA of the cluster that the snapshot came from.
async fn ensure_member(url: &str, installed: &Installed, store: &Path) -> Result<()> {
    let remedy = format!(
        "To join that cluster, stop this server, move {} away and repeat the command. To keep the data, leave out --join and --token",
        store.display()
    );
    let mut cluster = Directory::trusting([url.to_owned()], &Leaf::ADMIN.client(&installed.dir)?)?;
    let listed = cluster.ask(async |mut server| server.list(Nothing {}).await).await;
    let listed = listed.with_context(|| format!("cannot check whether this server's store belongs to the cluster at {url}. {remedy}"))?;
    let name = &installed.name;
    let peer_address = address::authority(&installed.peer_url);
    ensure!(
        has_member(&listed.machines, name, peer_address),
        "cannot join {url}: this server already has a store, and {name} at {peer_address} is not a member of that cluster. {remedy}"
    );
    Ok(())
}

fn has_member(machines: &[Machine], name: &str, peer_address: &str) -> bool {
    machines.iter().any(|machine| machine.member.is_some() && machine.name == name && machine.address == peer_address)
}

/// Gives a machine without a store its place in a cluster.
async fn enter(setup: &mut Setup, replace: bool, restore: Option<&Path>) -> Result<()> {
    let args = flags(setup)?;
    address::check_name(&args.member.name)?;
    let ip = match (args.machine.advertise_address, &setup.join) {
        (Some(ip), _) => ip,
        (None, Some(url)) => address::resolve(url).and_then(address::towards).with_context(|| format!("there is no way to {url}"))?,
        (None, None) => address::primary()?,
    };
    ensure!(!ip.is_unspecified() && !ip.is_multicast(), "nobody reaches this machine at {ip}: choose another --advertise-address");
    // All addresses, since the machine's may change. Those of loopback are for several servers on one machine.
    let host = if ip.is_loopback() { ip } else { address::any(ip) };
    let ports = |args: &ServerArgs| {
        [("listen-api", args.listen_api), ("listen-client", args.member.listen_client), ("listen-peer", listen_peer(&args.member))]
    };
    for (flag, usual) in ports(&args) {
        setup.default(flag, SocketAddr::new(host, usual.port()).to_string());
    }
    let args = flags(setup)?;
    ports(&args).into_iter().try_for_each(|(flag, at)| Setup::check_port(flag, at))?;
    let peer = SocketAddr::new(ip, listen_peer(&args.member).port());
    let dir = args.member.data_dir.join(PKI);
    // Whom the API signs a request for is believed by the API, and can pass neither for a server nor for a client of the store.
    setup.default("cluster-signing-cert-file", dir.join(Ca::Node.cert()).display().to_string());
    setup.default("cluster-signing-key-file", dir.join(Ca::Node.key()).display().to_string());
    match setup.join.clone() {
        Some(url) => join(setup, &args, url, peer, replace).await?,
        None => found(setup, &args, peer, restore).await?,
    }
    .write(&dir)?;
    setup.file.write("server", &setup.settings)?;
    // Last: until here a service that runs must not take the missing store for a new one.
    let started = dir.join(STARTED);
    if started.exists() {
        std::fs::remove_file(&started).with_context(|| format!("cannot remove {}", started.display()))?;
    }
    Ok(())
}

async fn join(setup: &mut Setup, args: &ServerArgs, url: String, peer: SocketAddr, replace: bool) -> Result<Authorities> {
    let token = setup.token.as_ref().context("--token is needed: `kontiki token create server` makes one")?;
    eprintln!("joining {url} as {} at {}", args.member.name, peer.ip());
    private_dir(&args.member.data_dir)?;
    let request = &JoinRequest { token: token.to_string(), name: args.member.name.clone(), peer: peer.to_string(), replace };
    let joined = Directory::pinned([url], token.pin)?.ask(async |mut server| server.join(request.clone()).await).await?;
    setup.set("initial-cluster", joined.members);
    setup.set("initial-cluster-token", joined.cluster_token);
    setup.set("initial-cluster-state", "existing");
    Authorities::from_json(joined.authorities.as_bytes())
}

async fn found(setup: &mut Setup, args: &ServerArgs, peer: SocketAddr, restore: Option<&Path>) -> Result<Authorities> {
    ensure!(!args.machine.witness, "a witness joins a cluster that has a server: name one with --join");
    let (name, data_dir, peer_url) = (&args.member.name, &args.member.data_dir, format!("https://{peer}"));
    let cluster_token = format!("kontiki-{:016x}", u64::from_be_bytes(random()?));
    eprintln!("founding a cluster as {name} at {}", peer.ip());
    setup.set("initial-cluster", vec![format!("{name}={peer_url}")]);
    setup.set("initial-cluster-token", cluster_token.as_str());
    setup.set("initial-cluster-state", "new");
    private_dir(data_dir)?;
    let Some(snapshot) = restore else { return Authorities::generate() };
    let seed = Seed::fetch(&S3Args::default().place(snapshot)?, data_dir).await?;
    let authorities = if let Some(json) = seed.value(AUTHORITIES)? {
        // Members of the old cluster that come back must not be taken for those of this one.
        Authorities::from_json(&json).context("the snapshot cannot be used")?.with_new(Ca::Peer)?
    } else {
        eprintln!("the snapshot is not of an installed cluster: the authorities are new, and nodes and people join with tokens");
        Authorities::generate()?
    };
    eprintln!("restored {} keys", seed.restore(data_dir, name, peer_url, cluster_token).await?.keys);
    Ok(authorities)
}

/// Files for whoever works on this machine. They name certificates that are renewed, and hold none.
fn write_access(setup: &Setup, args: &ServerArgs, dir: &Path) -> Result<()> {
    let store = Leaf::STORE.files(dir);
    let endpoint = own_url("https", args.member.listen_client).into();
    let variables = [("ENDPOINTS", endpoint), ("CACERT", Leaf::STORE.authority(dir)), ("CERT", store.cert), ("KEY", store.key)];
    let lines = variables.map(|(name, value)| format!("export ETCDCTL_{name}='{}'\n", value.display().to_string().replace('\'', r"'\''")));
    write_private(&setup.file.path.with_file_name("etcdctl.sh"), &lines.concat())?;
    if args.machine.witness {
        return Ok(());
    }
    let admin = Leaf::ADMIN.files(dir);
    let cluster = json!({"server": own_url("https", args.listen_api), "certificate-authority": Leaf::ADMIN.authority(dir)});
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "kontiki", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"client-certificate": admin.cert, "client-key": admin.key}}],
        "contexts": [{"name": "kontiki", "context": {"cluster": "kontiki", "user": "admin"}}],
        "current-context": "kontiki",
    });
    write_private(&setup.file.path.with_file_name("kubeconfig"), &format!("{kubeconfig:#}\n"))
}

/// Whether the member votes and its API serves.
async fn ready(args: &ServerArgs, installed: &Installed, pin: Pin) -> Result<()> {
    let store = kontiki_proto::client::endpoint(&own_url("https", args.member.listen_client), Some(&Leaf::STORE.client(&installed.dir)?))?;
    let peers = format!("the servers must reach each other at ports such as {}", address::authority(&installed.peer_url));
    let status = MaintenanceClient::new(store.timeout(std::time::Duration::from_secs(2)).connect_lazy()).status(StatusRequest {}).await;
    let status = status.ok().with_context(|| format!("the store has not started; {peers}"))?.into_inner();
    ensure!(status.leader != 0, "the store has no leader; {peers}");
    ensure!(!status.is_learner, "the store catches up, and is at entry {}", status.raft_applied_index);
    if installed.api.is_some() {
        ensure!(Directory::pinned([own_url("https", args.listen_api)], pin)?.describe().await?.1.ready, "the API server loads its caches");
    }
    Ok(())
}

/// Prints what to type on the other machines.
fn invite(setup: &Setup, installed: &Installed) -> Result<()> {
    let api = installed.api.context("a witness lets nobody in")?;
    let mut lines = Vec::new();
    for (role, place) in [(Role::Server, "two more servers"), (Role::Agent, "each node"), (Role::Admin, "your own machine")] {
        lines.push(format!("\nOn {place}:\n  {}", Token::new(&installed.authorities(), role, now() + TOKEN_HOURS * 3_600)?.command(api)));
    }
    lines.push(format!("\nThe tokens end in {TOKEN_HOURS} hours; `kontiki token create` makes new ones."));
    lines.push(format!("On this machine: export KUBECONFIG={}", setup.file.path.with_file_name("kubeconfig").display()));
    // Without a service, the output is the unit and nothing else.
    if setup.args.no_service {
        eprintln!("{}", lines.join("\n"))
    } else {
        println!("{}", lines.join("\n"))
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki_proto::machine::Member;

    use super::*;

    #[test]
    fn membership_needs_the_name_and_the_peer_address_of_a_server() {
        let server = Machine { name: "c1".into(), address: "10.0.0.1:2380".into(), member: Some(Member::default()), ..Machine::default() };
        let node = Machine { member: None, ..server.clone() };
        assert!(!has_member(&[node], "c1", "10.0.0.1:2380"));
        let machines = [server];
        assert!(has_member(&machines, "c1", "10.0.0.1:2380"));
        assert!(!has_member(&machines, "c2", "10.0.0.1:2380"));
        assert!(!has_member(&machines, "c1", "10.0.0.2:2380"), "the snapshot was restored on another machine of the same name");
    }
}
