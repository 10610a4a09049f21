//! How a machine learns the cluster's network settings, and the copy that it keeps of them.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use kontiki_client::ApiConfig;
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_machinery::cidr::{self, IpNet};
use kontiki_proto::client::ClientTls;
use kontiki_proto::machine as pb;
use kontiki_proto::machine::cluster_info_client::ClusterInfoClient;
use serde::{Deserialize, Serialize};

use crate::host::files::{read_file, write_public};

/// The file in a data directory with which a machine starts while no server responds.
const SAVED_FILE: &str = "network.json";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings as they are kept in the store and in [`SAVED_FILE`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NetworkRecord {
    cluster_cidrs: Vec<String>,
    service_cidrs: Vec<String>,
    node_cidr_mask_size_ipv4: u32,
    node_cidr_mask_size_ipv6: u32,
    cluster_domain: String,
    cluster_dns: String,
    pod_network_backend: String,
}

impl From<&ClusterNetwork> for NetworkRecord {
    fn from(network: &ClusterNetwork) -> Self {
        let texts = |cidrs: &[IpNet]| cidrs.iter().map(IpNet::to_string).collect();
        Self {
            cluster_cidrs: texts(&network.cluster_cidrs),
            service_cidrs: texts(&network.service_cidrs),
            node_cidr_mask_size_ipv4: network.node_mask_ipv4.into(),
            node_cidr_mask_size_ipv6: network.node_mask_ipv6.into(),
            cluster_domain: network.domain.clone(),
            cluster_dns: network.dns_ip.to_string(),
            pod_network_backend: network.backend.to_string(),
        }
    }
}

/// Converts between the record and the gRPC message, which have the same fields.
macro_rules! convert_fields {
    ($from:ty => $to:ty) => {
        impl From<$from> for $to {
            fn from(value: $from) -> Self {
                Self {
                    cluster_cidrs: value.cluster_cidrs,
                    service_cidrs: value.service_cidrs,
                    node_cidr_mask_size_ipv4: value.node_cidr_mask_size_ipv4,
                    node_cidr_mask_size_ipv6: value.node_cidr_mask_size_ipv6,
                    cluster_domain: value.cluster_domain,
                    cluster_dns: value.cluster_dns,
                    pod_network_backend: value.pod_network_backend,
                }
            }
        }
    };
}
convert_fields!(pb::Network => NetworkRecord);
convert_fields!(NetworkRecord => pb::Network);

impl NetworkRecord {
    pub(crate) fn parse(self) -> Result<ClusterNetwork> {
        let cidrs = |texts: &[String]| -> Result<Vec<IpNet>, _> {
            texts.iter().map(|text| cidr::parse(text)).collect()
        };
        let parse = || {
            let network = ClusterNetwork {
                cluster_cidrs: cidrs(&self.cluster_cidrs)?,
                service_cidrs: cidrs(&self.service_cidrs)?,
                node_mask_ipv4: self.node_cidr_mask_size_ipv4.try_into()?,
                node_mask_ipv6: self.node_cidr_mask_size_ipv6.try_into()?,
                domain: self.cluster_domain.clone(),
                dns_ip: self.cluster_dns.parse()?,
                backend: self.pod_network_backend.parse()?,
            };
            network.validate()?;
            anyhow::Ok(network)
        };
        parse().context("invalid network settings")
    }
}

/// Returns the settings that were last saved in a data directory.
pub fn load_saved(data_dir: &Path) -> Result<Option<ClusterNetwork>> {
    let path = data_dir.join(SAVED_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let parse = |json: Vec<u8>| serde_json::from_slice::<NetworkRecord>(&json)?.parse();
    let network = parse(read_file(&path)?);
    network
        .map(Some)
        .with_context(|| format!("cannot load {}; delete it", path.display()))
}

/// Saves the settings in a data directory, unless they are already there.
pub fn save(data_dir: &Path, network: &ClusterNetwork) -> Result<()> {
    if load_saved(data_dir).is_ok_and(|saved| saved.as_ref() == Some(network)) {
        return Ok(());
    }
    std::fs::create_dir_all(data_dir)
        .with_context(|| format!("cannot create {}", data_dir.display()))?;
    let json = serde_json::to_string_pretty(&NetworkRecord::from(network))?;
    write_public(&data_dir.join(SAVED_FILE), &json)
}

/// Returns the settings in a server's description, or `None` if the server does not know them yet.
pub fn from_description(description: &pb::Description) -> Result<Option<ClusterNetwork>> {
    let record = description.network.clone().map(NetworkRecord::from);
    record.map(NetworkRecord::parse).transpose()
}

/// Asks the servers for the settings, and returns the first answer.
pub async fn fetch(api: &ApiConfig) -> Result<ClusterNetwork> {
    let latest = api.latest();
    let api = latest.as_deref().unwrap_or(api);
    let tls = ClientTls {
        ca_pem: api.ca_pem.clone(),
        identity: Some((api.cert_pem.clone(), api.key_pem.clone())),
    };
    let requests: Vec<_> = api
        .endpoints
        .iter()
        .map(|url| Box::pin(fetch_from(url, &tls)))
        .collect();
    anyhow::ensure!(!requests.is_empty(), "no server is known");
    Ok(futures::future::select_ok(requests).await?.0)
}

async fn fetch_from(url: &str, tls: &ClientTls) -> Result<ClusterNetwork> {
    let request = async {
        let channel = kontiki_proto::client::endpoint(url, Some(tls))?
            .connect()
            .await?;
        match ClusterInfoClient::new(channel)
            .get_network(pb::Nothing {})
            .await
        {
            Ok(response) => NetworkRecord::from(response.into_inner()).parse(),
            Err(status) => Err(anyhow!("{}", status.message())),
        }
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    response
        .unwrap_or_else(|_| Err(anyhow!("no response")))
        .with_context(|| url.to_owned())
}
