//! The fields of Deployments and EndpointSlices that show whether the controllers have finished.

#[derive(prost::Message)]
pub(super) struct DeploymentList {
    #[prost(message, repeated, tag = "2")]
    items: Vec<Deployment>,
}

#[derive(prost::Message)]
struct Deployment {
    #[prost(message, required, tag = "1")]
    metadata: ObjectMeta,
    #[prost(message, required, tag = "2")]
    spec: DeploymentSpec,
    #[prost(message, required, tag = "3")]
    status: DeploymentStatus,
}

#[derive(prost::Message)]
struct ObjectMeta {
    #[prost(int64, tag = "7")]
    generation: i64,
}

#[derive(prost::Message)]
struct DeploymentSpec {
    #[prost(int32, tag = "1")]
    replicas: i32,
}

#[derive(prost::Message)]
struct DeploymentStatus {
    #[prost(int64, tag = "1")]
    observed_generation: i64,
    #[prost(int32, tag = "2")]
    replicas: i32,
    #[prost(int32, tag = "3")]
    updated_replicas: i32,
    #[prost(int32, tag = "4")]
    available_replicas: i32,
}

impl DeploymentList {
    pub(super) fn are_complete(&self) -> bool {
        self.items.iter().all(Deployment::is_complete)
    }
}

impl Deployment {
    fn is_complete(&self) -> bool {
        let status = &self.status;
        status.observed_generation >= self.metadata.generation
            && [
                status.replicas,
                status.updated_replicas,
                status.available_replicas,
            ] == [self.spec.replicas; 3]
    }
}

#[derive(prost::Message)]
pub(super) struct EndpointSliceList {
    #[prost(message, repeated, tag = "2")]
    items: Vec<EndpointSlice>,
}

#[derive(prost::Message)]
struct EndpointSlice {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    endpoints: Vec<bytes::Bytes>,
}

impl EndpointSliceList {
    pub(super) fn count_endpoints(&self) -> usize {
        self.items.iter().map(|slice| slice.endpoints.len()).sum()
    }
}
