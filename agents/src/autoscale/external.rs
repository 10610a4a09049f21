//! A provider in another process, which speaks the cluster autoscaler's `externalgrpc` protocol.

use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Node, Taint};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_base::env::WallMs;
use kontiki_control::autoscale::nodes::{Group, Instance, Settings};
use kontiki_proto::provider as pb;
use kontiki_proto::provider::cloud_provider_client::CloudProviderClient;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::provider::{Answer, Provider};

/// The client.
#[derive(Debug)]
pub struct External {
    client: CloudProviderClient<Channel>,
    defaults: Settings,
}

impl External {
    /// `defaults`: for groups of which the provider says nothing else.
    pub fn new(channel: Channel, defaults: Settings) -> Self {
        Self { client: CloudProviderClient::new(channel), defaults }
    }

    async fn group(&self, group: pb::Group, now: WallMs) -> Result<Group, String> {
        let (mut client, id) = (self.client.clone(), pb::GroupId { id: group.id.clone() });
        let size = |n: i32| usize::try_from(n).map_err(|_| format!("group {} has a size of {n}", group.id));
        let target = size(said(client.node_group_target_size(id.clone()).await)?.size)?;
        let instances = said(client.node_group_nodes(id.clone()).await)?.instances.into_iter().map(instance).collect();
        let template = optional(client.node_group_template_node_info(id).await)?.and_then(|t| t.node.or(t.old_node)).map(node);
        let request = pb::OptionsRequest { id: group.id.clone(), defaults: Some(options(&self.defaults)) };
        let own = optional(client.node_group_get_options(request).await)?.and_then(|answer| answer.options);
        let [start, end] = [0, 3_600].map(|later| Some(pb::Seconds { seconds: now.0 / 1_000 + later }));
        let request = pb::PriceRequest { node: Some(machine("", template.as_ref())), old_start: start, old_end: end, start, end };
        let price = if template.is_some() { optional(client.pricing_node_price(request).await)? } else { None };
        Ok(Group {
            id: group.id.clone(),
            min: size(group.min_size)?,
            max: size(group.max_size)?,
            target,
            instances,
            template,
            price: price.map(|answer| answer.price).filter(|price| *price >= 0.0),
            settings: own.map_or(self.defaults, |own| settings(&own, &self.defaults)),
        })
    }
}

impl Provider for External {
    fn groups(&self, now: WallMs) -> Answer<'_, Vec<Group>> {
        Box::pin(async move {
            let mut client = self.client.clone();
            said(client.refresh(pb::Nothing {}).await)?;
            try_join_all(said(client.node_groups(pb::Nothing {}).await)?.groups.into_iter().map(|group| self.group(group, now))).await
        })
    }

    fn grow<'a>(&'a self, group: &'a str, by: usize) -> Answer<'a, ()> {
        let request = pb::Resize { id: group.into(), delta: i32::try_from(by).unwrap_or(0) };
        Box::pin(async move { said(self.client.clone().node_group_increase_size(request).await).map(|_| ()) })
    }

    fn cancel<'a>(&'a self, group: &'a str, by: usize) -> Answer<'a, ()> {
        let request = pb::Resize { id: group.into(), delta: -i32::try_from(by).unwrap_or(0) };
        Box::pin(async move { said(self.client.clone().node_group_decrease_target_size(request).await).map(|_| ()) })
    }

    fn release<'a>(&'a self, group: &'a str, instance: &'a str, node: Option<&'a Node>) -> Answer<'a, ()> {
        let request = pb::Removal { id: group.into(), nodes: vec![machine(instance, node)] };
        Box::pin(async move { said(self.client.clone().node_group_delete_nodes(request).await).map(|_| ()) })
    }
}

fn said<T>(answer: Result<Response<T>, Status>) -> Result<T, String> {
    answer.map(Response::into_inner).map_err(|status| format!("{} ({:?})", status.message(), status.code()))
}

/// Older providers refuse what they do not implement with any code.
fn optional<T>(answer: Result<Response<T>, Status>) -> Result<Option<T>, String> {
    if answer.as_ref().is_err_and(|status| status.code() != Code::Unavailable) { Ok(None) } else { said(answer).map(Some) }
}

fn instance(wire: pb::Instance) -> Instance {
    let status = wire.status.unwrap_or_default();
    let state = status.state();
    let error = status.error.filter(|error| !error.code.is_empty() && state == pb::InstanceState::Creating);
    Instance { id: wire.id, deleting: state == pb::InstanceState::Deleting, error: error.map(|e| format!("{}: {}", e.code, e.message)) }
}

fn machine(id: &str, node: Option<&Node>) -> pb::Machine {
    let metadata = node.map(|node| node.metadata.clone()).unwrap_or_default();
    pb::Machine {
        provider_id: id.into(),
        name: metadata.name.unwrap_or_else(|| id.into()),
        labels: metadata.labels.into_iter().flatten().collect(),
        annotations: metadata.annotations.into_iter().flatten().collect(),
    }
}

fn node(wire: pb::Node) -> Node {
    let (mut node, status) = (Node::default(), wire.status.unwrap_or_default());
    let taint = |t: pb::node::Taint| Taint { key: t.key, value: Some(t.value), effect: t.effect, time_added: None };
    let room = if status.allocatable.is_empty() { status.capacity } else { status.allocatable };
    node.metadata.labels = wire.metadata.map(|metadata| metadata.labels.into_iter().collect());
    node.spec.get_or_insert_default().taints = wire.spec.map(|spec| spec.taints.into_iter().map(taint).collect());
    node.status.get_or_insert_default().allocatable = Some(room.into_iter().map(|(name, amount)| (name, Quantity(amount.text))).collect());
    node
}

fn options(of: &Settings) -> pb::Options {
    let times = [of.unneeded_time, of.unready_time, of.max_provision_time];
    let [unneeded, unready, provision] = times.map(|d| Some(pb::Seconds { seconds: d.as_secs().try_into().ok()? }));
    let [old_unneeded, old_unready, old_provision] = times.map(|d| Some(pb::Nanoseconds { nanoseconds: d.as_nanos().try_into().ok()? }));
    pb::Options { utilization_threshold: of.utilization_threshold, old_unneeded, old_unready, old_provision, unneeded, unready, provision }
}

fn settings(own: &pb::Options, defaults: &Settings) -> Settings {
    let time = |new: Option<pb::Seconds>, old: Option<pb::Nanoseconds>, default: Duration| {
        let seconds = new.map(|d| d.seconds).or(old.map(|d| d.nanoseconds / 1_000_000_000));
        seconds.filter(|seconds| *seconds > 0).map_or(default, |seconds| Duration::from_secs(seconds.unsigned_abs()))
    };
    Settings {
        utilization_threshold: own.utilization_threshold,
        unneeded_time: time(own.unneeded, own.old_unneeded, defaults.unneeded_time),
        unready_time: time(own.unready, own.old_unready, defaults.unready_time),
        max_provision_time: time(own.provision, own.old_provision, defaults.max_provision_time),
        ..*defaults
    }
}
