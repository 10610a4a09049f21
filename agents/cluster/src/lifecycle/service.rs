//! Server side of the gRPC service `kontiki.machine.v1.Machines`, which runs on installed servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_apiserver::{audit_detail, audit_name};
use kontiki_base::Revision;
use kontiki_base::format::ENCRYPTED_CA_KEYS_FORMAT;
use kontiki_base::ids::MemberId;
use kontiki_proto::machine::machines_server::{Machines, MachinesServer};
use kontiki_proto::machine::{self as pb, Nothing};
use kontiki_proto::revocation::key_id;
use rcgen::PublicKeyData as _;
use tonic::{Request, Response, Status};

use super::caller::{require_admin, user_name};
use super::installed::InstalledServer;
use super::membership::{self, unavailable};
use super::records::{
    CAS_KEY, IDENTITIES_PREFIX, IdentityRecord, REVOKED_KEYS_PREFIX, REVOKED_PREFIX, Records,
    RevokedKey, SERVERS_PREFIX, ServerRecord, binary_key, server_key,
};
use super::sickness::{Sicknesses, find_sick_members};
use super::witness_certs::VerifiedRequest;
use super::{ca_rotation, cluster_key, revocation, tokens};
use crate::config::machine::MAX_LIFETIME_SECS;
use crate::config::policy::Policy;
use crate::config::settings;
use crate::host::address::{host_port, validate_name};
use crate::pki::ca::{CaKind, CaSet};
use crate::pki::certificate::{SigningRequest, unix_now};
use crate::pki::epoch::Epoch;
use crate::pki::profile::{MASTERS_GROUP, Subject};
use crate::pki::rotation_step::RotationStep;
use crate::pki::token::{Grant, JoinToken, Role};

/// Unauthenticated clients can call this service, and no valid request is larger than this.
const MAX_REQUEST_BYTES: usize = 16 << 10;

type RpcResult<T> = Result<Response<T>, Status>;

/// What decides whether this server may sign certificates and admit other servers.
pub struct OwnFitness {
    pub has_wrong_clock: bool,
    pub unfit_reason: Option<String>,
    pub settings: Vec<kontiki_proto::store::Setting>,
    /// The members that have stepped aside, in this server's view.
    pub unfit_members: Sicknesses,
}

pub struct MachinesService {
    pub installed: Arc<InstalledServer>,
    pub records: Records,
    pub ready: Arc<AtomicBool>,
    pub policy: Policy,
    pub fitness: Box<dyn Fn() -> OwnFitness + Send + Sync>,
}

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{error:#}"))
}

fn internal(error: anyhow::Error) -> Status {
    Status::internal(format!("{error:#}"))
}

fn parse_role(name: &str) -> Result<Role, Status> {
    Role::from_name(name).ok_or_else(|| invalid(format!("unknown role {name:?}")))
}

/// Returns the groups of a login whose record has the groups `granted`.
fn login_groups(role: Role, granted: Vec<String>) -> Vec<String> {
    if role == Role::Admin {
        vec![MASTERS_GROUP.into()]
    } else {
        granted
    }
}

/// Returns the CA that signs `csr`, and the subject that the certificate gets.
fn signer_and_subject(role: Role, csr: &SigningRequest) -> Result<(CaKind, Subject), Status> {
    let name = &csr.name;
    match role {
        Role::Agent => {
            validate_name(name).map_err(invalid)?;
            let names = [name.clone()]
                .into_iter()
                .chain(csr.address.map(|ip| ip.to_string()))
                .collect();
            Ok((
                CaKind::Node,
                Subject {
                    user: format!("system:node:{name}"),
                    groups: vec!["system:nodes".into()],
                    names,
                },
            ))
        }
        // Names with a colon are reserved for system users.
        Role::Admin | Role::User
            if (1..=128).contains(&name.len())
                && !name.contains(|c: char| c == ':' || c.is_control()) =>
        {
            Ok((
                CaKind::Api,
                Subject {
                    user: name.clone(),
                    groups: login_groups(role, Vec::new()),
                    names: Vec::new(),
                },
            ))
        }
        Role::Admin | Role::User => Err(invalid(format!(
            "invalid user name {name:?}: --name must have 1 to 128 characters and no colon"
        ))),
        Role::Server => Err(invalid("servers sign their own certificates")),
    }
}

impl MachinesService {
    pub fn routes(self) -> axum::Router {
        tonic::service::Routes::new(
            MachinesServer::new(self).max_decoding_message_size(MAX_REQUEST_BYTES),
        )
        .into_axum_router()
        .reset_fallback()
    }

    /// A certificate that a wrong clock has dated would lock its holder out.
    fn ensure_clock_is_right(&self) -> Result<(), Status> {
        if (self.fitness)().has_wrong_clock {
            return Err(Status::unavailable(
                "this server's clock differs from that of the other servers: use another server",
            ));
        }
        Ok(())
    }

    /// Rejects a joining server whose settings differ. Returns warnings about what it may lack.
    async fn compare_settings(&self, mut joining: Vec<pb::Setting>) -> Result<Vec<String>, Status> {
        let name = &self.installed.name;
        let mut own = (self.fitness)();
        if let Some(problem) = own.unfit_reason {
            return Err(Status::unavailable(format!(
                "{name} {problem}: join through another server"
            )));
        }
        // A server of a migrated cluster gets these settings from the response.
        if self.installed.cas().predecessor.is_some() {
            joining.retain(|setting| !settings::INHERITED.contains(&setting.name.as_str()));
        }
        own.settings
            .extend(settings::of_files(&self.policy).await.map_err(internal)?);
        let differences = settings::compare_joining(joining, &own.settings, name);
        if differences.errors.is_empty() {
            return Ok(differences.warnings);
        }
        Err(Status::failed_precondition(format!(
            "{}. Repeat the command with the settings in the config.yaml of {name}, and first \
             copy the files that they name",
            [differences.errors, differences.warnings]
                .concat()
                .join("; ")
        )))
    }

    /// Returns the CAs as a joining member may have them. `format` is the newest that it reads.
    async fn cas_for_joining(&self, format: u32, is_witness: bool) -> Result<CaSet, Status> {
        cluster_key::for_joining(&self.installed, format, is_witness)?;
        let stored = self.records.get::<CaSet>(CAS_KEY).await;
        let stored = stored
            .map_err(unavailable)?
            .and_then(|stored| stored.value.encrypted_from);
        let cas = self.installed.cas();
        let Some(encrypted_from) = cas.encrypted_from else {
            return if stored.is_some() || self.installed.encrypts_ca_keys() {
                Err(Status::unavailable("the CA keys are just being encrypted"))
            } else {
                Ok(CaSet::clone(&cas))
            };
        };
        let cipher = self.installed.ca_key_cipher.get();
        let refusal = if format < ENCRYPTED_CA_KEYS_FORMAT {
            "the cluster encrypts its CA keys, which this machine's version does not support: \
             install the servers' version"
        } else if !is_witness {
            return Ok(CaSet::clone(&cas));
        } else if cipher.is_none_or(|cipher| cipher.writes_plaintext()) {
            "a witness could read the CA keys, because the servers no longer encrypt secrets: fix \
             their --encryption-provider-config, and then run `kontiki ca rotate`"
        } else if cas.step < encrypted_from {
            "a witness would receive the CA keys with the store's log, which is older than \
             their encryption: run `kontiki ca rotate`, and create a new token"
        } else {
            return Ok(cas.for_store());
        };
        Err(Status::failed_precondition(refusal))
    }

    async fn authorize_token(&self, token: &str, role: Role) -> Result<JoinToken, Status> {
        let denied = |reason: &str| {
            Status::permission_denied(format!(
                "{reason}; create a token with `kontiki token create {role}`"
            ))
        };
        if token.is_empty() {
            return Err(denied(
                "a token is required, because this key was removed from the cluster or has never \
                 joined it",
            ));
        }
        let token: JoinToken = token.parse().map_err(invalid)?;
        audit_detail("token-id", &token.id.to_string());
        token
            .authorize(&self.installed.cas(), role, unix_now())
            .map_err(|error| denied(&error.to_string()))?;
        let is_revoked = tokens::is_revoked_by_removal(&self.records, &self.installed, &token);
        if is_revoked.await.map_err(unavailable)? {
            return Err(denied("the token was revoked when a login was removed"));
        }
        match self
            .records
            .get::<i64>(&format!("{REVOKED_PREFIX}{}", token.id))
            .await
            .map_err(unavailable)?
        {
            Some(_) => Err(denied("the token was revoked")),
            None => Ok(token),
        }
    }

    /// Decides whether the key in `csr` gets a certificate. Returns the groups and the token ID
    /// for its record.
    async fn authorize_key(
        &self,
        role: Role,
        csr: &SigningRequest,
        token: &str,
        existing: Option<&IdentityRecord>,
    ) -> Result<(Vec<String>, Option<u64>), Status> {
        let name = &csr.name;
        let key = csr.key.subject_public_key_info();
        let is_revoked = revocation::is_revoked(&self.records, &key_id(&key))
            .await
            .map_err(unavailable)?;
        let registered = existing.filter(|record| record.key == STANDARD.encode(&key));
        // A user's token is always checked, because it may grant other groups than the record.
        if let Some(record) =
            registered.filter(|_| !is_revoked && (role != Role::User || token.is_empty()))
        {
            return Ok((record.groups.clone(), record.join_token));
        }
        let token = self.authorize_token(token, role).await?;
        if is_revoked {
            return Err(Status::failed_precondition(
                "this key was revoked when it was removed from the cluster: delete tls.key, and \
                 repeat the command",
            ));
        }
        let grant = token.grant();
        if let Some(Grant { user, .. }) = grant.as_ref().filter(|grant| grant.user != *name) {
            return Err(Status::permission_denied(format!(
                "the token is for the user {user}, not {name}"
            )));
        }
        let groups = grant.map(|grant| grant.groups).unwrap_or_default();
        if existing.is_some() && registered.is_none_or(|record| record.groups != groups) {
            return Err(Status::already_exists(format!(
                "another {role} is already named {name}: choose another --name or, if that one no \
                 longer exists, run `kontiki machine remove {name}`"
            )));
        }
        Ok((groups, Some(token.id)))
    }

    /// Revokes the key of a node or a login, and deletes its record.
    async fn remove_identity(&self, role: &str, name: &str) -> Result<(), Status> {
        let record_key = format!("{IDENTITIES_PREFIX}{role}/{name}");
        let record = self.records.get::<IdentityRecord>(&record_key).await;
        let Some(record) = record.map_err(unavailable)?.map(|stored| stored.value) else {
            return Ok(());
        };
        if let Some(role) = Role::from_name(role).filter(|role| *role != Role::Agent) {
            let recorded = tokens::record_removal(&self.records, &self.installed, role, name);
            recorded.await.map_err(unavailable)?;
        }
        // Servers of 0.4.0 know only this kind of revocation.
        if let Some(token) = record.token {
            self.revoke_token_id(token).await?;
        }
        let key = STANDARD
            .decode(&record.key)
            .map_err(|error| internal(error.into()))?;
        let revoked = RevokedKey {
            name: name.into(),
            is_node: Role::from_name(role) == Some(Role::Agent),
            // A renewal on a full disk is not recorded.
            until: record.expires.max(unix_now() + self.installed.lifetime),
            join_token: record.join_token,
        };
        revocation::revoke(&self.records, &key_id(&key), &revoked)
            .await
            .map_err(unavailable)?;
        self.records.delete(record_key).await.map_err(unavailable)
    }

    /// Takes a token or its ID. An ID must be on record, so that a mistyped one is not reported as
    /// revoked.
    async fn resolve_token_id(&self, text: &str) -> Result<u64, Status> {
        let Ok(id) = text.parse::<u64>() else {
            let token: JoinToken = text.parse().map_err(invalid)?;
            token.verify(&self.installed.cas()).map_err(invalid)?;
            return Ok(token.id);
        };
        let current = self
            .records
            .list::<IdentityRecord>(IDENTITIES_PREFIX)
            .await
            .map_err(unavailable)?;
        let removed = self
            .records
            .list::<RevokedKey>(REVOKED_KEYS_PREFIX)
            .await
            .map_err(unavailable)?;
        if current.iter().any(|r| r.value.join_token == Some(id))
            || removed.iter().any(|r| r.value.join_token == Some(id))
        {
            return Ok(id);
        }
        Err(Status::not_found(format!(
            "no token of a node or a login has the ID {id}: see `kontiki machine list -o json`"
        )))
    }

    async fn revoke_token_id(&self, id: u64) -> Result<(), Status> {
        self.records
            .put_if_changed(&format!("{REVOKED_PREFIX}{id}"), &unix_now())
            .await
            .map_err(unavailable)
    }

    async fn list_response(&self, machines: Vec<pb::Machine>) -> RpcResult<pb::ListResponse> {
        Ok(Response::new(pb::ListResponse {
            machines,
            warnings: Vec::new(),
            format: super::data_format::current_format(&self.records)
                .await
                .map_err(unavailable)?,
        }))
    }

    async fn list_machines(&self) -> Result<Vec<pb::Machine>, Status> {
        let store = &self.records.0;
        // Without a leader, return the local state, which is still useful.
        if store.raft_status().leader.is_some() {
            let _ = store.reader.read_barrier().await;
        }
        let (reachable, (observed, _)) = tokio::join!(
            store.membership.reachable_members(),
            store.membership.observations(true)
        );
        let mut sick = find_sick_members(&observed, (self.fitness)().unfit_members);
        let leader = store.raft_status().leader;
        let servers = self
            .records
            .list::<ServerRecord>(SERVERS_PREFIX)
            .await
            .map_err(unavailable)?;
        let members = store.membership.members().into_iter().map(|member| {
            let record = servers
                .iter()
                .find(|stored| stored.key == server_key(member.id))
                .map(|stored| &stored.value);
            pb::Machine {
                role: if record.is_some_and(|record| record.api.is_none()) {
                    "witness".into()
                } else {
                    Role::Server.to_string()
                },
                address: member
                    .peer_urls
                    .first()
                    .map(|url| host_port(url).to_owned())
                    .unwrap_or_default(),
                expires: 0,
                member: Some(pb::Member {
                    votes: !member.learner,
                    leads: leader == Some(member.id),
                    answers: reachable.contains(&member.id),
                    problem: sick.remove(&member.id).unwrap_or_default(),
                    version: record
                        .map(|record| record.version.clone())
                        .unwrap_or_default(),
                }),
                name: member.name,
                groups: Vec::new(),
                token_id: String::new(),
            }
        });
        let mut entries: Vec<_> = members.collect();
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        for stored in self
            .records
            .list::<IdentityRecord>(IDENTITIES_PREFIX)
            .await
            .map_err(unavailable)?
        {
            let (role, name) = stored.key[IDENTITIES_PREFIX.len()..]
                .split_once('/')
                .unwrap_or_default();
            let address = stored
                .value
                .address
                .map(|ip| ip.to_string())
                .unwrap_or_default();
            entries.push(pb::Machine {
                name: name.into(),
                role: role.into(),
                address,
                expires: stored.value.expires,
                member: None,
                token_id: stored
                    .value
                    .join_token
                    .map(|id| id.to_string())
                    .unwrap_or_default(),
                groups: match Role::from_name(role) {
                    Some(role) => login_groups(role, stored.value.groups),
                    None => Vec::new(),
                },
            });
        }
        Ok(entries)
    }
}

#[tonic::async_trait]
impl Machines for MachinesService {
    async fn describe(&self, _: Request<Nothing>) -> RpcResult<pb::Description> {
        // Nodes renew their certificates by the time of a server that is ready.
        let ready = self.ready.load(Ordering::Relaxed) && !(self.fitness)().has_wrong_clock;
        let servers = self.records.servers().await.map_err(unavailable)?;
        let servers = servers
            .iter()
            .filter_map(|server| server.api)
            .map(|api| api.to_string())
            .collect();
        let ca_bundle = self.installed.cas().trust_bundle(CaKind::Api);
        let epoch = self.installed.supersession.epoch;
        Ok(Response::new(pb::Description {
            epoch: Some(epoch.to_message(&self.installed.cas()).map_err(internal)?),
            servers,
            floating_address: (self.installed.floating_api)
                .map_or_else(String::new, |api| api.to_string()),
            ready,
            now: unix_now(),
            lifetime: self.installed.lifetime,
            authority: ca_bundle,
            revoked_keys: self.installed.revoked_keys_for_nodes.borrow().clone(),
            upgrade_turn: self.installed.upgrade_turn.borrow().clone(),
            revocation_revision: *self.installed.revocation_revision.borrow(),
            network: self
                .installed
                .network
                .borrow()
                .as_ref()
                .map(|network| crate::client::network::NetworkRecord::from(network).into()),
        }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> RpcResult<pb::JoinResponse> {
        let pb::JoinRequest {
            token,
            name,
            peer,
            replace,
            settings,
            format,
            witness,
        } = request.into_inner();
        audit_name(&name);
        self.authorize_token(&token, Role::Server).await?;
        validate_name(&name).map_err(invalid)?;
        let peer: SocketAddr = peer.parse().map_err(invalid)?;
        let warnings = self.compare_settings(settings).await?;
        let cas = self.cas_for_joining(format, witness.is_some()).await?;
        let is_witness = witness.is_some();
        let mut certificates = None;
        if let Some(witness) = witness.filter(|_| !cas.has_keys()) {
            self.ensure_clock_is_right()?;
            let request = VerifiedRequest::parse(witness).map_err(invalid)?;
            certificates = Some(request.sign(&self.installed, &name).map_err(invalid)?);
        }
        membership::add_learner(&self.records, &name, &format!("https://{peer}"), replace).await?;
        let members = membership::linearizable_members(&self.records.0)
            .await
            .map_err(unavailable)?;
        // A rotation waits for the new member from now on, but may have taken a step before.
        let cas = self.cas_for_joining(format, certificates.is_some()).await?;
        let started = members.iter().filter(|member| !member.name.is_empty());
        Ok(Response::new(pb::JoinResponse {
            authorities: cas.to_json().map_err(internal)?,
            certificates,
            cluster_keys: cluster_key::for_joining(&self.installed, format, is_witness)?,
            members: started
                .flat_map(|member| {
                    member
                        .peer_urls
                        .iter()
                        .map(|url| format!("{}={url}", member.name))
                })
                .collect(),
            cluster_token: self.installed.cluster_token.clone(),
            warnings,
        }))
    }

    /// Nodes and logins are identified by their key, not their certificate, so an expired
    /// certificate can be renewed like any other.
    async fn certify(
        &self,
        request: Request<pb::CertifyRequest>,
    ) -> RpcResult<pb::CertifyResponse> {
        self.ensure_clock_is_right()?;
        let request = request.into_inner();
        let role = parse_role(&request.role)?;
        let csr = SigningRequest::parse(&request.request).map_err(invalid)?;
        audit_name(&csr.name);
        audit_detail("role", &request.role);
        let (ca, mut subject) = signer_and_subject(role, &csr)?;
        let name = &csr.name;
        let key = STANDARD.encode(csr.key.subject_public_key_info());
        let record_key = format!("{IDENTITIES_PREFIX}{role}/{name}");
        let existing = self
            .records
            .get::<IdentityRecord>(&record_key)
            .await
            .map_err(unavailable)?;
        let record = existing.as_ref().map(|stored| &stored.value);
        let (groups, token) = self
            .authorize_key(role, &csr, &request.token, record)
            .await?;
        subject.groups.extend(groups.clone());
        let now = unix_now();
        let lifetime = self.installed.lifetime;
        let cas = self.installed.cas();
        let record = IdentityRecord {
            key,
            address: csr.address,
            expires: now + lifetime,
            step: cas.step,
            groups,
            token: token.filter(|_| role == Role::User),
            join_token: token,
        };
        let mut certificate = cas
            .sign(ca, &subject, &csr.key, now, lifetime)
            .map_err(internal)?;
        // Nodes also serve TLS, so they need the chain.
        if ca == CaKind::Node {
            certificate += &cas.chain(ca);
        }
        match self
            .records
            .put(
                &record_key,
                &record,
                existing
                    .as_ref()
                    .map_or(Revision::ZERO, |existing| existing.revision),
            )
            .await
        {
            // Renew even if the disk is full. Otherwise the users who could free space would be
            // locked out.
            Err(kontiki_base::kv::KvError::NoSpace) if existing.is_some() => {}
            written => written.map_err(unavailable)?,
        }
        tracing::info!(%role, name, new = existing.is_none(), "signed a certificate");
        Ok(Response::new(pb::CertifyResponse {
            certificate,
            authority: cas.trust_bundle(CaKind::Api),
        }))
    }

    async fn supersede(&self, request: Request<pb::Epoch>) -> RpcResult<Nothing> {
        let epoch = request.into_inner();
        // A server that has joined the later cluster at its old address has nothing to verify.
        if epoch.number > self.installed.supersession.latest() {
            Epoch::verify_recovery(&epoch, &self.installed.cas()).map_err(invalid)?;
            self.installed.supersession.observe(epoch.number);
        }
        Ok(Response::new(Nothing {}))
    }

    async fn certify_witness(
        &self,
        request: Request<pb::WitnessRequest>,
    ) -> RpcResult<pb::WitnessCertificates> {
        self.ensure_clock_is_right()?;
        let request = VerifiedRequest::parse(request.into_inner()).map_err(invalid)?;
        let name = request.find_member(&self.records).await.map_err(internal)?;
        // This server's replica may be behind, so the witness tries the others too.
        let name = name.ok_or_else(|| {
            Status::unavailable(
                "no witness has these keys: if they were lost or revoked, join again with --replace",
            )
        })?;
        audit_name(&name);
        let certificates = request.sign(&self.installed, &name).map_err(invalid)?;
        tracing::info!(name, "signed the certificates of a witness");
        Ok(Response::new(certificates))
    }

    async fn check_key(&self, request: Request<pb::KeyId>) -> RpcResult<pb::KeyStatus> {
        // The revision is published after the keys, so it is read before them.
        let revocation_revision = *self.installed.revocation_revision.borrow();
        Ok(Response::new(pb::KeyStatus {
            is_revoked: self.installed.revoked_keys.contains(&request.get_ref().id),
            revocation_revision,
        }))
    }

    async fn r#move(&self, request: Request<pb::MoveRequest>) -> RpcResult<Nothing> {
        let pb::MoveRequest { member, peer_url } = require_admin(request)?;
        audit_name(&format!("{member:x}"));
        audit_detail("peer-url", &peer_url);
        let peer: SocketAddr = host_port(&peer_url).parse().map_err(invalid)?;
        membership::update_member(&self.records.0, MemberId::new(member), |entry| {
            entry.peer_urls = vec![format!("https://{peer}")]
        })
        .await?;
        Ok(Response::new(Nothing {}))
    }

    async fn list(&self, request: Request<Nothing>) -> RpcResult<pb::ListResponse> {
        require_admin(request)?;
        self.list_response(self.list_machines().await?).await
    }

    async fn remove(&self, request: Request<pb::RemoveRequest>) -> RpcResult<pb::ListResponse> {
        let caller = user_name(&request);
        audit_name(&request.get_ref().name);
        let name = require_admin(request)?.name;
        let members = membership::linearizable_members(&self.records.0)
            .await
            .map_err(unavailable)?;
        let mut machines = self.list_machines().await?;
        machines.retain(|machine| machine.name == name);
        if machines.is_empty() {
            return Err(Status::not_found(format!(
                "machine {name:?} not found: see `kontiki machine list`"
            )));
        }
        if let Some(member) = members.iter().find(|member| member.name == name) {
            if name == self.installed.name {
                // This server would stop before it could respond.
                return Err(Status::unavailable(
                    "a server cannot remove itself: another server must be running",
                ));
            }
            membership::remove_member(&self.records, member).await?;
            if let Err(error) = revocation::retire_removed_servers(&self.records).await {
                tracing::warn!(name, %error, "cannot revoke the keys yet; the leader will do it");
            }
        }
        for identity in machines.iter().filter(|machine| machine.member.is_none()) {
            self.remove_identity(&identity.role, &name).await?;
        }
        for section in ["server", "agent"] {
            let deleted = self.records.delete(binary_key(section, &name));
            deleted.await.map_err(unavailable)?;
        }
        tracing::info!(name, "removed a machine");
        let mut response = self.list_response(machines).await?;
        // The revocation closes the connection of a caller who removes their own login.
        if caller.is_none_or(|caller| caller != name) {
            let confirmed = revocation::confirm(&self.records, &self.installed, &name).await;
            response.get_mut().warnings = confirmed.unwrap_or_else(|error| {
                vec![format!(
                    "cannot confirm that the servers refuse {name}: {error:#}"
                )]
            });
        }
        Ok(response)
    }

    async fn create_token(&self, request: Request<pb::CreateTokenRequest>) -> RpcResult<pb::Token> {
        let creator = user_name(&request).unwrap_or_default();
        let request = require_admin(request)?;
        audit_detail("role", &request.role);
        if !request.user.is_empty() {
            audit_detail("user", &request.user);
            audit_detail("groups", &request.groups.join(","));
        }
        if !(1..=MAX_LIFETIME_SECS).contains(&request.seconds) {
            return Err(invalid(format!(
                "a token's TTL must be between 1 and {MAX_LIFETIME_SECS} seconds"
            )));
        }
        let cas = self.installed.cas();
        let expires = unix_now() + request.seconds;
        let grant = Grant {
            user: request.user,
            groups: request.groups,
        };
        let token = match parse_role(&request.role)? {
            Role::User => {
                grant.validate().map_err(invalid)?;
                JoinToken::for_user(&cas, &grant, expires)
            }
            role if grant.user.is_empty() && grant.groups.is_empty() => {
                JoinToken::new(&cas, role, expires)
            }
            role => {
                return Err(invalid(format!(
                    "a token of the role {role} has no --name or --group: use the role user"
                )));
            }
        }
        .map_err(internal)?;
        audit_name(&token.id.to_string());
        let recorded = tokens::record_creation(&self.records, &token, creator);
        recorded.await.map_err(unavailable)?;
        Ok(Response::new(pb::Token {
            text: token.to_string(),
        }))
    }

    async fn revoke_token(&self, request: Request<pb::Token>) -> RpcResult<Nothing> {
        let text = require_admin(request)?.text;
        let id = self.resolve_token_id(&text).await?;
        audit_name(&id.to_string());
        self.revoke_token_id(id).await?;
        Ok(Response::new(Nothing {}))
    }

    async fn get_cluster_key(&self, request: Request<Nothing>) -> RpcResult<pb::ClusterKeyStatus> {
        require_admin(request)?;
        let status = cluster_key::status(&self.records, &self.installed).await?;
        Ok(Response::new(status))
    }

    async fn change_cluster_key(
        &self,
        request: Request<pb::ClusterKeyChange>,
    ) -> RpcResult<Nothing> {
        cluster_key::change(&self.records, &self.installed, require_admin(request)?).await?;
        Ok(Response::new(Nothing {}))
    }

    async fn rotate(&self, request: Request<pb::RotateRequest>) -> RpcResult<pb::Rotation> {
        ca_rotation::raise_goal(&self.records, RotationStep(require_admin(request)?.goal))
            .await
            .map(Response::new)
    }
}
