//! Reads the `scale` subresources of custom resources and aggregated APIs into the cluster state,
//! when a controller asks for them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::autoscaling::v1::Scale;
use kontiki_base::{Code, Revision};
use kontiki_client::error::ApiError;
use kontiki_control::cluster_state::{ScaleReading, ScaleSource, ScaleUnreadable};

use super::caches::Caches;
use crate::aggregated_scale::AggregatedScale;

/// A PDB keeps its old status for this long while a conversion webhook does not answer.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_READS: usize = 16;

impl Caches {
    /// Stores a reading for each object, up to the first batch that has a failure. A failure is
    /// stored too, and the controller reports it.
    pub(crate) async fn read_scales(&self, objects: &BTreeSet<ScaleSource>) {
        let known_revision = self.state().graph.revision();
        let objects: Vec<&ScaleSource> = objects.iter().collect();
        let mut results = Vec::new();
        for batch in objects.chunks(MAX_CONCURRENT_READS) {
            results.extend(join_all(batch.iter().map(|id| self.read_scale(id))).await);
            if results.iter().any(Result::is_err) {
                break;
            }
        }
        // All readings get the same time, so that none has expired before the last has arrived.
        let time = self.env.now_wall();
        let state = &mut *self.state_mut();
        for (id, result) in objects.into_iter().zip(results) {
            let (revision, replicas) = match result {
                Ok((revision, replicas)) => (revision.max(known_revision), Ok(replicas)),
                // Changes during a slow failure must not keep it from being reported.
                Err(error) => (state.graph.revision(), Err(ScaleUnreadable(error.message))),
            };
            state.custom_scales.insert(
                id.clone(),
                ScaleReading {
                    revision,
                    time,
                    replicas,
                },
            );
        }
    }

    async fn read_scale(&self, source: &ScaleSource) -> Result<(Revision, i32), ApiError> {
        let (revision, scale) = tokio::select! {
            biased;
            result = self.get_scale(source) => result?,
            () = self.env.sleep(READ_TIMEOUT) => {
                return Err(ApiError::new("get scale", Code::Timeout, "the request timed out"));
            }
        };
        let replicas = scale.spec.and_then(|spec| spec.replicas);
        Ok((revision, replicas.unwrap_or(0)))
    }

    async fn get_scale(&self, source: &ScaleSource) -> Result<(Revision, Scale), ApiError> {
        let client = &self.client;
        match source {
            ScaleSource::CustomResource(id) => {
                let object = client.get_subresource(id.kind, &id.key, "scale").await?;
                Ok((object.revision, object.parse()?))
            }
            ScaleSource::Aggregated {
                api_version,
                kind,
                key,
                uid,
            } => {
                let subresource = AggregatedScale::discover(client, api_version, kind, key).await?;
                let scale = subresource.get(client).await?;
                if scale.metadata.uid.as_ref() != Some(&uid.0) {
                    let message = "the object has been replaced by another with the same name";
                    return Err(ApiError::new("get scale", Code::NotFound, message));
                }
                Ok((Revision::ZERO, scale))
            }
        }
    }
}
