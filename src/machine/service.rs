//! `kontiki.machine.v1.Machines`, as an installed server answers it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_apiserver::Caller;
use kontiki_base::Revision;
use kontiki_base::ids::MemberId;
use kontiki_proto::machine::machines_server::{Machines, MachinesServer};
use kontiki_proto::machine::{self as pb, Nothing};
use rcgen::PublicKeyData as _;
use tonic::{Request, Response, Status};

use super::address::{authority, check_name};
use super::args::LONGEST;
use super::installed::Installed;
use super::membership::{self, unavailable};
use super::records::{HOLDERS, HolderRecord, REVOKED, Records, SERVERS, ServerRecord, server_key};
use super::rotation;
use crate::pki::{MASTERS, Subject};
use crate::trust::authorities::Ca;
use crate::trust::certificate::{SigningRequest, now};
use crate::trust::step::Step;
use crate::trust::token::{Role, Token};

/// Anybody may call, and nobody has more to say. Longer requests are refused.
const REQUEST_BYTES: usize = 16 << 10;

type Answer<T> = Result<Response<T>, Status>;

/// The service.
pub(super) struct Registrar {
    pub(super) installed: Arc<Installed>,
    pub(super) records: Records,
    pub(super) ready: Arc<AtomicBool>,
}

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("{error:#}"))
}

fn internal(error: anyhow::Error) -> Status {
    Status::internal(format!("{error:#}"))
}

fn role(name: &str) -> Result<Role, Status> {
    Role::named(name).ok_or_else(|| invalid(format!("there is no role {name:?}")))
}

/// The message of a request that an administrator has made.
fn of_master<T>(request: Request<T>) -> Result<T, Status> {
    match request.extensions().get::<Caller>() {
        Some(Caller(user)) if user.in_group(MASTERS) => Ok(request.into_inner()),
        _ => Err(Status::permission_denied(format!("this needs a certificate of the group {MASTERS}, such as `kontiki login` gets"))),
    }
}

/// Who signs a request, and as whom.
fn identity(role: Role, asked: &SigningRequest) -> Result<(Ca, Subject), Status> {
    let name = &asked.name;
    match role {
        Role::Agent => {
            check_name(name).map_err(invalid)?;
            let names = [name.clone()].into_iter().chain(asked.address.map(|ip| ip.to_string())).collect();
            Ok((Ca::Node, Subject { user: format!("system:node:{name}"), groups: vec!["system:nodes".into()], names }))
        }
        // Names with a colon are those of the system.
        Role::Admin if (1..=128).contains(&name.len()) && !name.contains(|c: char| c == ':' || c.is_control()) => {
            Ok((Ca::Api, Subject { user: name.clone(), groups: vec![MASTERS.into()], names: Vec::new() }))
        }
        Role::Admin => Err(invalid(format!("{name:?} cannot be a user: give --name 1 to 128 characters without a colon"))),
        Role::Server => Err(invalid("servers sign their own certificates")),
    }
}

impl Registrar {
    pub(super) fn routes(self) -> axum::Router {
        tonic::service::Routes::new(MachinesServer::new(self).max_decoding_message_size(REQUEST_BYTES)).into_axum_router().reset_fallback()
    }

    async fn admit(&self, token: &str, role: Role) -> Result<(), Status> {
        let refused = |why: &str| Status::permission_denied(format!("{why}: `kontiki token create {role}` makes one"));
        if token.is_empty() {
            return Err(refused("this key was removed from the cluster or never in it, and needs a token"));
        }
        let token: Token = token.parse().map_err(invalid)?;
        token.admits(&self.installed.authorities(), role, now()).map_err(|error| refused(&error.to_string()))?;
        match self.records.get::<i64>(&format!("{REVOKED}{}", token.id)).await.map_err(unavailable)? {
            Some(_) => Err(refused("the token was revoked")),
            None => Ok(()),
        }
    }

    async fn listed(&self, machines: Vec<pb::Machine>) -> Answer<pb::ListResponse> {
        Ok(Response::new(pb::ListResponse { machines, format: super::format::in_use(&self.records).await.map_err(unavailable)? }))
    }

    async fn machines(&self) -> Result<Vec<pb::Machine>, Status> {
        let store = &self.records.0;
        // Without a leader, what this member has is still worth showing.
        if store.raft().leader.is_some() {
            let _ = store.reader.barrier().await;
        }
        let (answering, leader) = (store.roster.reachable().await, store.raft().leader);
        let servers = self.records.list::<ServerRecord>(SERVERS).await.map_err(unavailable)?;
        let members = store.roster.members().into_iter().map(|member| {
            let record = servers.iter().find(|found| found.key == server_key(member.id)).map(|found| &found.value);
            pb::Machine {
                role: if record.is_some_and(|record| record.api.is_none()) { "witness".into() } else { Role::Server.to_string() },
                address: member.peer_urls.first().map(|url| authority(url).to_owned()).unwrap_or_default(),
                expires: 0,
                member: Some(pb::Member {
                    votes: !member.learner,
                    leads: leader == Some(member.id),
                    answers: answering.contains(&member.id),
                    version: record.map(|record| record.version.clone()).unwrap_or_default(),
                }),
                name: member.name,
            }
        });
        let mut all: Vec<_> = members.collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        for found in self.records.list::<HolderRecord>(HOLDERS).await.map_err(unavailable)? {
            let (role, name) = found.key[HOLDERS.len()..].split_once('/').unwrap_or_default();
            let address = found.value.address.map(|ip| ip.to_string()).unwrap_or_default();
            all.push(pb::Machine { name: name.into(), role: role.into(), address, expires: found.value.expires, member: None });
        }
        Ok(all)
    }
}

#[tonic::async_trait]
impl Machines for Registrar {
    async fn describe(&self, _: Request<Nothing>) -> Answer<pb::Description> {
        let ready = self.ready.load(Ordering::Relaxed);
        let servers = self.records.servers().await.map_err(unavailable)?;
        let servers = servers.iter().filter_map(|server| server.api).map(|api| api.to_string()).collect();
        let authority = self.installed.authorities().believed(Ca::Api);
        Ok(Response::new(pb::Description { servers, ready, now: now(), lifetime: self.installed.lifetime, authority }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Answer<pb::JoinResponse> {
        let pb::JoinRequest { token, name, peer, replace } = request.into_inner();
        self.admit(&token, Role::Server).await?;
        check_name(&name).map_err(invalid)?;
        let peer: SocketAddr = peer.parse().map_err(invalid)?;
        membership::add(&self.records, &name, &format!("https://{peer}"), replace).await?;
        let members = membership::members(&self.records.0).await.map_err(unavailable)?;
        let named = members.iter().filter(|member| !member.name.is_empty());
        Ok(Response::new(pb::JoinResponse {
            authorities: self.installed.authorities().to_json().map_err(internal)?,
            members: named.flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name))).collect(),
            cluster_token: self.installed.cluster_token.clone(),
        }))
    }

    /// A holder is known by its key, not by its certificate: so one that has expired is renewed like any other.
    async fn certify(&self, request: Request<pb::CertifyRequest>) -> Answer<pb::CertifyResponse> {
        let request = request.into_inner();
        let (role, asked) = (role(&request.role)?, SigningRequest::read(&request.request).map_err(invalid)?);
        let (ca, subject) = identity(role, &asked)?;
        let (name, key) = (&asked.name, STANDARD.encode(asked.key.subject_public_key_info()));
        let at = format!("{HOLDERS}{role}/{name}");
        let known = self.records.get::<HolderRecord>(&at).await.map_err(unavailable)?;
        if known.as_ref().is_none_or(|known| known.value.key != key) {
            self.admit(&request.token, role).await?;
            if known.is_some() {
                let cure = format!("choose another --name or, if that one is gone, run `kontiki machine remove {name}`");
                return Err(Status::already_exists(format!("another {role} is called {name}: {cure}")));
            }
        }
        let (now, lifetime) = (now(), self.installed.lifetime);
        let authorities = self.installed.authorities();
        let record = HolderRecord { key, address: asked.address, expires: now + lifetime, step: authorities.step };
        let mut certificate = authorities.sign(ca, &subject, &asked.key, now, lifetime).map_err(internal)?;
        // Nodes are servers, too.
        if ca == Ca::Node {
            certificate += &authorities.chain(ca);
        }
        match self.records.put(&at, &record, known.as_ref().map_or(Revision::ZERO, |known| known.revision)).await {
            // A full disk must not lock out those who would make room.
            Err(kontiki_base::kv::KvError::NoSpace) if known.is_some() => {}
            written => written.map_err(unavailable)?,
        }
        tracing::info!(%role, name, new = known.is_none(), "a certificate was signed");
        Ok(Response::new(pb::CertifyResponse { certificate, authority: authorities.believed(Ca::Api) }))
    }

    async fn r#move(&self, request: Request<pb::MoveRequest>) -> Answer<Nothing> {
        let pb::MoveRequest { member, peer_url } = of_master(request)?;
        let peer: SocketAddr = authority(&peer_url).parse().map_err(invalid)?;
        membership::update(&self.records.0, MemberId::new(member), |moved| moved.peer_urls = vec![format!("https://{peer}")]).await?;
        Ok(Response::new(Nothing {}))
    }

    async fn list(&self, request: Request<Nothing>) -> Answer<pb::ListResponse> {
        of_master(request)?;
        self.listed(self.machines().await?).await
    }

    async fn remove(&self, request: Request<pb::RemoveRequest>) -> Answer<pb::ListResponse> {
        let name = of_master(request)?.name;
        let members = membership::members(&self.records.0).await.map_err(unavailable)?;
        let mut machines = self.machines().await?;
        machines.retain(|machine| machine.name == name);
        if machines.is_empty() {
            return Err(Status::not_found(format!("nothing is called {name:?}: `kontiki machine list` shows what there is")));
        }
        if let Some(member) = members.iter().find(|member| member.name == name) {
            if name == self.installed.name {
                // It would stop before it has answered.
                return Err(Status::unavailable("a server does not remove itself: another one must run"));
            }
            membership::remove(&self.records, member).await?;
        }
        for holder in machines.iter().filter(|machine| machine.member.is_none()) {
            self.records.delete(format!("{HOLDERS}{}/{name}", holder.role)).await.map_err(unavailable)?;
        }
        tracing::info!(name, "a machine was removed");
        self.listed(machines).await
    }

    async fn create_token(&self, request: Request<pb::CreateTokenRequest>) -> Answer<pb::Token> {
        let request = of_master(request)?;
        if !(1..=LONGEST).contains(&request.seconds) {
            return Err(invalid(format!("a token lives for 1 to {LONGEST} seconds")));
        }
        let token = Token::new(&self.installed.authorities(), role(&request.role)?, now() + request.seconds).map_err(internal)?;
        Ok(Response::new(pb::Token { text: token.to_string() }))
    }

    async fn revoke_token(&self, request: Request<pb::Token>) -> Answer<Nothing> {
        let token: Token = of_master(request)?.text.parse().map_err(invalid)?;
        token.verify(&self.installed.authorities()).map_err(invalid)?;
        self.records.set(&format!("{REVOKED}{}", token.id), &now()).await.map_err(unavailable)?;
        Ok(Response::new(Nothing {}))
    }

    async fn rotate(&self, request: Request<pb::RotateRequest>) -> Answer<pb::Rotation> {
        rotation::aim(&self.records, Step(of_master(request)?.goal)).await.map(Response::new)
    }
}
