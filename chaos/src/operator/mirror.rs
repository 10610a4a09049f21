//! A copy of a test cluster's objects. It is read from the store, so that it has every kind without
//! discovery, and is consistent across kinds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use kontiki_local::local_cluster::ephemeral::EphemeralCluster;
use kontiki_proto::client::{ClientTls, secured};
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use super::snapshot;
use crate::check::kube::str_at;
use crate::manifests::{describe, namespace_of};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Mirror {
    store: KvClient<Channel>,
    revision: i64,
    /// The objects that [`snapshot::is_compared`] accepts, by key.
    objects: BTreeMap<Bytes, Value>,
}

impl Mirror {
    pub(super) fn new(cluster: &EphemeralCluster) -> Result<Self> {
        let tls = ClientTls {
            ca_pem: cluster.ca_pem.clone(),
            identity: Some(cluster.admin_pem.clone()),
        };
        let endpoint = Endpoint::from_shared(format!("https://{}", cluster.store))?;
        let endpoint = secured(endpoint, &tls).map_err(anyhow::Error::msg)?;
        Ok(Self {
            store: KvClient::new(endpoint.connect_lazy()).max_decoding_message_size(usize::MAX),
            revision: 0,
            objects: BTreeMap::new(),
        })
    }

    /// Reads the keys from the first of all objects up to the request's `range_end`.
    async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse> {
        let request = RangeRequest {
            key: Bytes::from_static(b"/registry/"),
            ..request
        };
        // A channel's timeout would cover neither the connection nor the response's body.
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.store.range(request))
            .await
            .context("the test cluster's store does not answer")?;
        Ok(response
            .context("cannot read the test cluster's store")?
            .into_inner())
    }

    /// Catches up with the store, and returns the kinds of the objects that have changed.
    pub(super) async fn refresh(&mut self) -> Result<BTreeSet<String>> {
        let header = self.range(RangeRequest::default()).await?.header;
        let revision = header.map_or(0, |header| header.revision);
        if revision == self.revision {
            return Ok(BTreeSet::new());
        }
        let everything = RangeRequest {
            range_end: Bytes::from_static(b"/registry0"),
            revision,
            ..RangeRequest::default()
        };
        let written = RangeRequest {
            min_mod_revision: self.revision + 1,
            ..everything.clone()
        };
        let written = self.range(written).await?;
        let all = RangeRequest {
            keys_only: true,
            ..everything
        };
        let all = self.range(all).await?;
        let keys: BTreeSet<Bytes> = all.kvs.into_iter().map(|kv| kv.key).collect();
        let kind_of = |object: &Value| str_at(object, "/kind").to_owned();
        let deleted = self.objects.extract_if(.., |key, _| !keys.contains(key));
        let mut changed: BTreeSet<String> = deleted.map(|(_, object)| kind_of(&object)).collect();
        // The servers also keep records there that are not objects, such as signing keys.
        for kv in written
            .kvs
            .into_iter()
            .filter(|kv| kv.value.starts_with(b"{"))
        {
            let object = serde_json::from_slice(&kv.value)
                .with_context(|| format!("cannot read {}", String::from_utf8_lossy(&kv.key)))?;
            if snapshot::is_compared(&object) {
                changed.insert(kind_of(&object));
                self.objects.insert(kv.key, object);
            } else {
                changed.extend(self.objects.remove(&kv.key).as_ref().map(kind_of));
            }
        }
        self.revision = revision;
        Ok(changed)
    }

    /// Returns the stored objects that these manifests describe.
    pub(super) fn find(&self, manifests: &[Value]) -> impl Iterator<Item = &Value> {
        self.objects.values().filter(move |stored| {
            manifests.iter().any(|manifest| {
                let namespace = stored["metadata"]["namespace"].as_str();
                describe(manifest) == describe(stored)
                    && namespace.is_none_or(|namespace| namespace == namespace_of(manifest))
            })
        })
    }

    pub(super) fn objects(&self) -> Vec<&Value> {
        self.objects.values().collect()
    }
}
