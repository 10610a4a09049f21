//! The latest upgrade, and the binary of each machine. The store holds them as protobuf messages.

use kontiki_base::Revision;
use kontiki_base::kv::{Consistency, KvError};
use kontiki_proto::machine::{Binary, MachineBinary, Turn, Upgrade};
use prost::Message as _;

use super::step::server::section_of;
use crate::lifecycle::installed::InstalledServer;
use crate::lifecycle::membership::linearizable_members;
use crate::lifecycle::records::{
    BINARIES_PREFIX, IdentityRecord, NODES_PREFIX, Records, SERVERS_PREFIX, ServerRecord, Stored,
    UPGRADES_PREFIX, binary_key, server_key,
};

/// The record of the latest upgrade.
#[derive(Clone)]
pub(super) struct UpgradeRecord {
    pub(super) records: Records,
    key: String,
}

impl UpgradeRecord {
    pub(super) fn new(records: Records, installed: &InstalledServer) -> Self {
        let epoch = installed.supersession.epoch.number;
        Self {
            records,
            key: format!("{UPGRADES_PREFIX}{epoch}"),
        }
    }

    pub(super) async fn read(
        &self,
        consistency: Consistency,
    ) -> Result<Option<Stored<Upgrade>>, KvError> {
        let stored = self.records.get_bytes(&self.key, consistency).await?;
        stored
            .map(|stored| stored.decode(Upgrade::decode))
            .transpose()
    }

    /// Fails if the record has changed since `revision`.
    pub(super) async fn write(&self, upgrade: &Upgrade, revision: Revision) -> Result<(), KvError> {
        let value = upgrade.encode_to_vec().into();
        self.records
            .put_bytes(&self.key, value, revision, None)
            .await
    }

    pub(super) async fn write_binary(&self, key: &str, binary: &Binary) -> Result<(), KvError> {
        let value = binary.encode_to_vec();
        match self
            .records
            .get_bytes(key, Consistency::Linearizable)
            .await?
        {
            Some(stored) if stored.value == value => Ok(()),
            stored => {
                let revision = stored.map_or(Revision::ZERO, |stored| stored.revision);
                self.records
                    .put_bytes(key, value.into(), revision, None)
                    .await
            }
        }
    }

    /// Returns whether the turn is that of a node that has left the cluster since.
    pub(super) async fn is_removed_node(&self, turn: &Turn) -> Result<bool, KvError> {
        if turn.role != "agent" {
            return Ok(false);
        }
        let key = format!("{NODES_PREFIX}{}", turn.name);
        let identity = self.records.get_bytes(&key, Consistency::Serializable);
        Ok(identity.await?.is_none())
    }

    /// Lists the members and the nodes.
    pub(super) async fn machines(&self) -> Result<Vec<MachineBinary>, KvError> {
        let records = &self.records;
        let members = linearizable_members(&records.0).await?;
        let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
        let nodes = records.list::<IdentityRecord>(NODES_PREFIX).await?;
        let binaries = records.list_bytes(BINARIES_PREFIX).await?;
        let members = members.into_iter().map(|member| {
            let mut servers = servers.iter();
            let is_witness =
                servers.any(|r| r.key == server_key(member.id) && r.value.api.is_none());
            (if is_witness { "witness" } else { "server" }, member.name)
        });
        let nodes = nodes
            .iter()
            .map(|node| ("agent", node.key[NODES_PREFIX.len()..].to_owned()));
        let with_binary = |(role, name): (&str, String)| {
            let key = binary_key(section_of(role), &name);
            let found = binaries
                .binary_search_by(|stored| stored.key.cmp(&key))
                .ok();
            let binary = found.map(|index| binaries[index].decode(Binary::decode));
            Ok(MachineBinary {
                name,
                role: role.into(),
                binary: binary.transpose()?.map(|stored| stored.value),
            })
        };
        members.chain(nodes).map(with_binary).collect()
    }
}
