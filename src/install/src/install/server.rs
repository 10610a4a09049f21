//! `kontiki server install`: creates a cluster, joins one, or restores one from a snapshot.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use kontiki_client::kubeconfig::set_context;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::etcd::etcdserverpb::StatusRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::machine::{JoinRequest, Machine, Nothing, WitnessCertificates};
use serde_json::json;

use super::args::{RestoreArgs, ServerInstallArgs};
use super::floating;
use super::installer::{Installer, SettingsParser};
use super::keys::{OperatorKey, remind_to_confirm};
use super::recover::Recovery;
use super::restore::{self, Restore, Rollback};
use super::server_host::{self, PortCheck};
use kontiki_cluster::backup::restore::DOWNLOAD_FILE;
use kontiki_cluster::backup::target::check_unused;
use kontiki_cluster::client::machines::FailoverClient;
use kontiki_cluster::client::select::DEFAULT_CONTEXT;
use kontiki_cluster::config::check::check_server_files;
use kontiki_cluster::config::file::Settings;
use kontiki_cluster::config::policy::Policy;
use kontiki_cluster::config::server::{InitialClusterState, ServerArgs};
use kontiki_cluster::config::settings;
use kontiki_cluster::host::address;
use kontiki_cluster::host::address::local_url;
use kontiki_cluster::host::environment::server_env_file;
use kontiki_cluster::host::files::{create_private_dir, write_private};
use kontiki_cluster::host::paths::{PKI_DIR, STARTED_MARKER, STORE_DIR};
use kontiki_cluster::lifecycle::installed::InstalledServer;
use kontiki_cluster::lifecycle::membership::how_to_confirm_address;
use kontiki_cluster::lifecycle::supersession::Supersession;
use kontiki_cluster::lifecycle::witness_certs::{self, WitnessKeys};
use kontiki_cluster::pki::ca::{CaKind, CaSet};
use kontiki_cluster::pki::ca_pin::CaPin;
use kontiki_cluster::pki::certificate::unix_now;
use kontiki_cluster::pki::cluster_key::{KeyFile, KeySet};
use kontiki_cluster::pki::epoch::Epoch;
use kontiki_cluster::pki::leaf::LeafCert;
use kontiki_cluster::pki::token::{JoinToken, Role};
use kontiki_cluster::store::config::peer_listen_address;

/// Lifetime of the join tokens that the first server's installation prints.
const TOKEN_TTL_HOURS: i64 = 24;

fn server_args(installer: &Installer<ServerArgs>) -> Result<Box<ServerArgs>> {
    let args = installer.service_args()?;
    kontiki_cluster::lifecycle::installed::validate_args(&args)?;
    Ok(args)
}

pub async fn run(
    mut install: ServerInstallArgs,
    overrides: Settings,
    parser: SettingsParser<ServerArgs>,
) -> Result<()> {
    install.common.no_service |= install.restore_flags.dry_run;
    let mut installer = Installer::new("server", install.common, overrides, parser)?;
    // Check the files first: a join changes the cluster, and a restart would fail in a loop.
    let mut args = installer.service_args()?;
    // A witness that is recovered becomes a server, so it may have the flags of one.
    args.security.encrypt_ca_keys &= !install.recover;
    kontiki_cluster::lifecycle::installed::validate_args(&args)?;
    check_server_files(&args, &installer.file.path).await?;
    let key = OperatorKey::new(install.recovery_key_file.as_deref())?;
    let flags = &install.restore_flags;
    if flags.dry_run {
        let snapshot = install.restore.context("--dry-run requires --restore")?;
        return Box::pin(restore::dry_run(&mut installer, &snapshot, flags, &key)).await;
    }
    Box::pin(floating::check(&installer)).await?;
    let mut recovery = None;
    if install.recover {
        let prepared =
            recovery.insert(Box::pin(super::recover::prepare(&mut installer, key.is_given)).await?);
        install.restore = Some(prepared.snapshot.clone());
    }
    let data_dir = args.member.data_dir;
    let store = data_dir.join(STORE_DIR);
    ensure!(
        installer.token.is_none() || installer.join.is_some() || installer.is_reinstall,
        "--token requires --join: specify a server of the cluster to join"
    );
    let has_store = store.exists();
    if has_store {
        let needs_empty_store =
            !installer.is_reinstall || install.replace || install.restore.is_some();
        ensure!(
            !needs_empty_store,
            "{} already contains a store: stop its server and move the directory away, or choose \
             another --data-dir",
            store.display()
        );
    } else if !installer.is_reinstall || installer.join.is_some() || install.restore.is_some() {
        Box::pin(bootstrap(
            &mut installer,
            install.replace,
            install.restore.as_deref(),
            &install.restore_flags,
            recovery.as_ref(),
            &key,
        ))
        .await?;
    }
    let mut args = server_args(&installer)?;
    let installed = InstalledServer::open(&mut args)?
        .context("the settings do not describe an installed server")?;
    if let Some(text) = key.announce(installed.cluster_keys().as_ref(), has_store)? {
        print_for_operator(&installer, &text);
    }
    let cas = installed.cas();
    ensure!(
        !(args.machine.witness && cas.encrypted_from.is_some() && cas.has_keys()),
        "this server has the CA keys, which a witness of this cluster must not have: remove the \
         machine, run `kontiki ca rotate`, and join it again with --witness"
    );
    let pin = CaPin::from_pem(cas.cert(CaKind::Api))?;
    ensure!(
        installer
            .token
            .as_ref()
            .is_none_or(|token| token.pin == pin),
        "the token belongs to another cluster or predates a CA rotation. Omit --token or, to \
         leave this cluster, stop the server and delete {}",
        data_dir.display()
    );
    if has_store && let Some(url) = &installer.join {
        ensure_member(url, &installed, &store).await?;
    }
    // Validate the security configuration first: a running server must not be restarted with files
    // that it cannot load.
    let mut store_config = kontiki_cluster::store::config::member_config(
        &args.member,
        &args.tls,
        Arc::new(SystemEnv::new()),
    )?;
    installed.configure_store_tls(&mut store_config);
    Box::pin(args.security.load(&args.tls.ca, &store_config)).await?;
    if let Some(dir) = args.backups().and_then(|backups| backups.chosen_dir) {
        dir.create()?;
    }
    installer.save()?;
    write_client_configs(&installer, &args, &installed.dir)?;
    installer
        .start_service(async || check_server_ready(&args, &installed, pin).await)
        .await?;
    print_ca_key_notes(&args, &installed.dir)?;
    if installer.join.is_none()
        && !has_store
        && args.member.initial_cluster_state == InitialClusterState::New
    {
        print_join_commands(&installer, &args, &installed)?;
    }
    remind_to_confirm(installed.cluster_keys().as_ref());
    Ok(())
}

/// Says what is left to do until a witness's disk is useless for signing certificates.
fn print_ca_key_notes(args: &ServerArgs, dir: &Path) -> Result<()> {
    let cas = CaSet::read(dir)?;
    if cas.encrypted_from.is_some_and(|step| cas.step < step) {
        eprintln!(
            "note: earlier copies of the CA keys are not encrypted. To make them useless, run \
             `kontiki ca rotate`"
        );
    }
    if !cas.has_keys() && args.security.encryption_provider_config.is_some() {
        eprintln!(
            "warning: this witness can decrypt the CA keys with its --encryption-provider-config. \
             Remove that setting and its file, and rotate the encryption key"
        );
    }
    Ok(())
}

/// Lets a server that has a store repeat its `--join` only if it is a member of the cluster at
/// `url`.
///
/// The token cannot decide this: a restored cluster has the API CA of the cluster that the snapshot
/// came from.
async fn ensure_member(url: &str, installed: &InstalledServer, store: &Path) -> Result<()> {
    let remedy = format!(
        "To join that cluster, stop this server, move {} away and repeat the command. To keep the \
         data, leave out --join and --token",
        store.display()
    );
    if !installed.cas().has_keys() {
        let renewed = witness_certs::renew(installed, vec![url.to_owned()]).await;
        return renewed.with_context(|| format!("cannot confirm that this is a member. {remedy}"));
    }
    let mut client = FailoverClient::with_ca(
        [url.to_owned()],
        &LeafCert::ADMIN.client_tls(&installed.dir)?,
    )?;
    let response = client
        .call(async |mut server| server.list(Nothing {}).await)
        .await;
    let response = response.with_context(|| {
        format!(
            "cannot check whether this server's store belongs to the cluster at {url}. {remedy}"
        )
    })?;
    let name = &installed.name;
    let peer_address = address::host_port(&installed.peer_url);
    ensure!(
        has_member(&response.machines, name, peer_address),
        "cannot join {url}: this server already has a store, and {name} at {peer_address} is not \
         a member of that cluster. {remedy}"
    );
    Ok(())
}

fn has_member(machines: &[Machine], name: &str, peer_address: &str) -> bool {
    machines.iter().any(|machine| {
        machine.member.is_some() && machine.name == name && machine.address == peer_address
    })
}

/// Prepares a machine that has no store: creates or joins a cluster, then writes the CAs and
/// settings.
async fn bootstrap(
    installer: &mut Installer<ServerArgs>,
    replace: bool,
    snapshot: Option<&Path>,
    restore_flags: &RestoreArgs,
    recovery: Option<&Recovery>,
    key: &OperatorKey,
) -> Result<()> {
    let args = server_args(installer)?;
    address::validate_name(&args.member.name)?;
    let is_new_cluster = installer.join.is_none() && snapshot.is_none();
    if let Some(backups) = args.backups().filter(|_| is_new_cluster) {
        let env_file = server_env_file(&installer.file.path);
        Box::pin(check_unused(&backups, &env_file)).await?;
    }
    let data_dir = &args.member.data_dir;
    let rollback = snapshot.map(|_| Rollback::new(data_dir));
    let mut source = None;
    if let Some(snapshot) = snapshot {
        create_private_dir(data_dir)?;
        let download = data_dir.join(DOWNLOAD_FILE);
        let prepared = Restore::prepare(installer, snapshot, restore_flags, key, download);
        source = Some(Box::pin(prepared).await?);
    }
    let restored = source.as_ref().map(Restore::network).transpose()?.flatten();
    let ip = server_host::choose_addresses(installer, restored.as_ref())?;
    Box::pin(floating::inherit(installer)).await?;
    let network = Box::pin(server_host::check(
        installer,
        ip,
        restored,
        PortCheck::Run,
        replace,
    ))
    .await?;
    let args = server_args(installer)?;
    args.floating.validate_in(&network)?;
    let peer = SocketAddr::new(ip, peer_listen_address(&args.member).port());
    let dir = args.member.data_dir.join(PKI_DIR);
    // Sign CSRs with the node CA. The API server trusts those certificates, but they cannot be used
    // to impersonate a server or a client of the store.
    installer.set_default(
        "cluster-signing-cert-file",
        dir.join(CaKind::Node.cert_file()).display().to_string(),
    );
    installer.set_default(
        "cluster-signing-key-file",
        dir.join(CaKind::Node.key_file()).display().to_string(),
    );
    let witness_keys = WitnessKeys::generate()?;
    let ((cas, cluster_keys), witness_certificates) = match installer.join.clone() {
        Some(url) => join_cluster(installer, &args, url, peer, replace, &witness_keys).await?,
        None => (
            create_cluster(installer, &args, peer, source, recovery, key).await?,
            None,
        ),
    };
    cas.write(&dir)?;
    KeyFile::reset(&dir, cluster_keys)?;
    if let Some(predecessor) = &cas.predecessor {
        restore::inherit_settings(installer, predecessor)?;
    }
    // The keys of an earlier member on this machine may be revoked.
    LeafCert::ALL
        .iter()
        .try_for_each(|leaf| leaf.discard_key(&dir))?;
    if let Some(certificates) = &witness_certificates {
        witness_keys.write(&dir, certificates)?;
    }
    kontiki_cluster::client::network::save(&args.member.data_dir, &network)?;
    installer.file.write("server", &installer.settings)?;
    rollback.into_iter().for_each(Rollback::commit);
    Supersession::forget(&args.member.data_dir)?;
    // Remove the marker last. Until now, it stops a running service from treating the missing store
    // as a new one.
    let started = dir.join(STARTED_MARKER);
    if started.exists() {
        std::fs::remove_file(&started)
            .with_context(|| format!("cannot remove {}", started.display()))?;
    }
    Ok(())
}

async fn join_cluster(
    installer: &mut Installer<ServerArgs>,
    args: &ServerArgs,
    url: String,
    peer: SocketAddr,
    replace: bool,
    witness_keys: &WitnessKeys,
) -> Result<((CaSet, Option<KeySet>), Option<WitnessCertificates>)> {
    let token = installer
        .token
        .as_ref()
        .context("--token is required: create one with `kontiki token create server`")?;
    eprintln!("joining {url} as {} at {}", args.member.name, peer.ip());
    create_private_dir(&args.member.data_dir)?;
    let keys = Box::pin(args.security.key_names()).await?;
    let mut own_settings = settings::of_server(args, &keys);
    if !args.machine.witness {
        own_settings.extend(settings::of_files(&Policy::of(args)).await?);
    }
    // The witness asks for its other names as soon as it runs.
    let witness = witness_keys.request(&args.member.name, vec![peer.ip().to_string()])?;
    let request = &JoinRequest {
        format: kontiki_base::format::MAX_SUPPORTED_FORMAT,
        witness: args.machine.witness.then_some(witness),
        token: token.to_string(),
        name: args.member.name.clone(),
        peer: peer.to_string(),
        replace,
        settings: settings::for_join(own_settings),
    };
    let response = FailoverClient::with_pin([url], token.pin)?
        .call(async |mut server| server.join(request.clone()).await)
        .await?;
    for warning in &response.warnings {
        eprintln!("warning: {warning}");
    }
    installer.set("initial-cluster", response.members);
    installer.set("initial-cluster-token", response.cluster_token);
    installer.set("initial-cluster-state", "existing");
    let cas = CaSet::from_json(response.authorities.as_bytes())?;
    let cluster_keys = Some(response.cluster_keys).filter(|json| !json.is_empty());
    let cluster_keys = cluster_keys.map(|json| serde_json::from_str(&json));
    Ok(((cas, cluster_keys.transpose()?), response.certificates))
}

async fn create_cluster(
    installer: &mut Installer<ServerArgs>,
    args: &ServerArgs,
    peer: SocketAddr,
    source: Option<Restore>,
    recovery: Option<&Recovery>,
    key: &OperatorKey,
) -> Result<(CaSet, Option<KeySet>)> {
    ensure!(
        !args.machine.witness,
        "a witness cannot create a cluster: specify an existing server with --join"
    );
    let name = &args.member.name;
    let data_dir = &args.member.data_dir;
    let peer_url = format!("https://{peer}");
    let epoch = source.as_ref().map(Restore::epoch).transpose()?;
    let epoch = epoch.map_or_else(Epoch::default, |restored| {
        let previous = recovery.map_or(0, |recovery| recovery.previous_epoch);
        Epoch::after(restored.max(previous), unix_now(), recovery.is_some())
    });
    let cluster_token = epoch.new_cluster_token()?;
    eprintln!("creating a cluster as {name} at {}", peer.ip());
    installer.set("initial-cluster", vec![format!("{name}={peer_url}")]);
    installer.set("initial-cluster-token", cluster_token.as_str());
    installer.set("initial-cluster-state", "new");
    create_private_dir(data_dir)?;
    match source {
        Some(source) => source.write(args, peer_url, cluster_token).await,
        None => Ok((CaSet::generate()?, Some(key.new_cluster_key()?))),
    }
}

/// Writes `etcdctl.sh` and `kubeconfig` for the host's administrator. Both refer to certificates by
/// path, so they stay valid across renewals.
fn write_client_configs(
    installer: &Installer<ServerArgs>,
    args: &ServerArgs,
    dir: &Path,
) -> Result<()> {
    kontiki_cluster::client::etcd::write_variables(
        &installer.file.path.with_file_name(""),
        &local_url("https", args.member.listen_client),
        &LeafCert::STORE.ca_file(dir),
        &LeafCert::STORE.files(dir),
    )?;
    if args.machine.witness {
        return Ok(());
    }
    let admin = LeafCert::ADMIN.files(dir);
    let cluster = json!({
        "server": local_url("https", args.listen_api),
        "certificate-authority": LeafCert::ADMIN.ca_file(dir),
    });
    let user = json!({ "client-certificate": admin.cert, "client-key": admin.key });
    let mut kubeconfig = json!({
        "current-context": DEFAULT_CONTEXT,
        "users": [{ "name": "admin", "user": user }],
    });
    set_context(&mut kubeconfig, DEFAULT_CONTEXT, &cluster, "admin");
    // The current context stays local, because the address has no holder without a quorum.
    if let Some(address) = args.floating.api_address() {
        let api = SocketAddr::new(address, args.listen_api.port());
        let mut cluster = cluster;
        cluster["server"] = format!("https://{api}").into();
        set_context(&mut kubeconfig, "floating", &cluster, "admin");
    }
    write_private(
        &installer.file.path.with_file_name("kubeconfig"),
        &format!("{kubeconfig:#}\n"),
    )
}

/// Succeeds if the member is a voter and its API server, unless it is a witness, is ready.
async fn check_server_ready(
    args: &ServerArgs,
    installed: &InstalledServer,
    pin: CaPin,
) -> Result<()> {
    let store = kontiki_proto::client::endpoint(
        &local_url("https", args.member.listen_client),
        Some(&LeafCert::STORE.client_tls(&installed.dir)?),
    )?;
    let mut hint = format!(
        "check that the servers can reach each other's peer ports, such as {}",
        address::host_port(&installed.peer_url)
    );
    if !installed.cas().has_keys() {
        hint = format!(
            "{hint}. If that address is new, then {}",
            how_to_confirm_address(installed)
        );
    }
    let status = MaintenanceClient::new(
        store
            .timeout(std::time::Duration::from_secs(2))
            .connect_lazy(),
    )
    .status(StatusRequest {})
    .await;
    let status = status
        .ok()
        .with_context(|| format!("the store has not started; {hint}"))?
        .into_inner();
    ensure!(status.leader != 0, "the store has no leader; {hint}");
    ensure!(
        !status.is_learner,
        "the store is catching up with the leader (applied index {})",
        status.raft_applied_index
    );
    if installed.api.is_some() {
        ensure!(
            FailoverClient::with_pin([local_url("https", args.listen_api)], pin)?
                .describe()
                .await?
                .1
                .ready,
            "the API server is loading its caches, or its clock differs from the other servers'"
        );
    }
    Ok(())
}

/// Prints the commands, with new tokens, that add servers, nodes and logins to the cluster.
fn print_join_commands(
    installer: &Installer<ServerArgs>,
    args: &ServerArgs,
    installed: &InstalledServer,
) -> Result<()> {
    let api = installed
        .api
        .context("a witness cannot accept join requests")?;
    let flags = settings::flags_to_repeat(args, &installer.settings).join(", ");
    let mut lines = Vec::new();
    for (role, target) in [
        (Role::Server, "two more servers"),
        (Role::Agent, "each node"),
        (Role::Admin, "your workstation"),
    ] {
        lines.push(format!(
            "\nOn {target}:\n  {}",
            JoinToken::initial(
                &installed.cas(),
                role,
                unix_now() + TOKEN_TTL_HOURS * 3_600,
                &installed.cluster_token
            )?
            .join_command(api)
        ));
        if role == Role::Server && !flags.is_empty() {
            lines.push(format!(
                "Add this server's flags, including {flags}, and first copy the files that they name."
            ));
        }
    }
    lines.push(format!(
        "\nThe tokens expire in {TOKEN_TTL_HOURS} hours. Create new ones with \
        `kontiki token create`."
    ));
    lines.push(format!(
        "On this machine: export KUBECONFIG={}",
        installer.file.path.with_file_name("kubeconfig").display()
    ));
    print_for_operator(installer, &lines.join("\n"));
    Ok(())
}

fn print_for_operator(installer: &Installer<ServerArgs>, text: &str) {
    // With `--no-service`, stdout must contain only the unit.
    if installer.args.no_service {
        eprintln!("{text}")
    } else {
        println!("{text}")
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::machine::Member;

    use super::*;

    #[test]
    fn has_member_requires_server_with_same_name_and_peer_address() {
        let server = Machine {
            name: "c1".into(),
            address: "10.0.0.1:2380".into(),
            member: Some(Member::default()),
            ..Machine::default()
        };
        let node = Machine {
            member: None,
            ..server.clone()
        };
        assert!(!has_member(&[node], "c1", "10.0.0.1:2380"));
        let machines = [server];
        assert!(has_member(&machines, "c1", "10.0.0.1:2380"));
        assert!(!has_member(&machines, "c2", "10.0.0.1:2380"));
        assert!(
            !has_member(&machines, "c1", "10.0.0.2:2380"),
            "the snapshot was restored on another machine of the same name"
        );
    }
}
