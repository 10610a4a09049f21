//! Problems with what the store holds: objects that cannot be read, nodes whose records a
//! restore has lost, and a cluster key that is missing or not confirmed.

use std::sync::Arc;

use kontiki_agents::Caches;
use kontiki_base::problem::Cause;
use kontiki_cluster::lifecycle::{cluster_key, records};
use kontiki_control::cluster_state::ObjectId;
use kontiki_control::meta;
use kontiki_registry::resource_table::Registry;
use kontiki_store::service::Service;

use super::report::Problem;

/// Maximum number of undecodable objects that are named.
const MAX_NAMED_OBJECTS: usize = 10;

pub(super) async fn problems(store: &Arc<Service>, caches: &Caches) -> Vec<Problem> {
    let mut problems = undecodable_objects(caches);
    match records::enrolled_nodes(store).await {
        Ok(Some(enrolled)) => {
            problems.extend(cluster_key_problem(store).await);
            let state = caches.state();
            let agents = state.nodes.all().filter(|node| meta::runs_agent(node));
            let names = agents.map(|node| meta::name(&node.metadata));
            problems.extend(
                names
                    .filter(|name| !enrolled.contains(*name))
                    .map(unknown_node),
            );
        }
        Ok(None) => {}
        Err(error) => problems.push(Problem {
            machine: String::new(),
            cause: Cause::StoredData.to_string(),
            what: format!("cannot read the records of the nodes: {error}"),
            cure: "check this server's log".into(),
        }),
    }
    problems
}

async fn cluster_key_problem(store: &Arc<Service>) -> Option<Problem> {
    match cluster_key::problem(store).await {
        Ok(problem) => problem.map(|it| Problem::new("", it.cause, it.description, it.remedy)),
        Err(error) => Some(Problem::new(
            "",
            Cause::StoredData,
            format!("cannot read the record of the cluster key: {error}"),
            "check this server's log",
        )),
    }
}

fn unknown_node(name: &str) -> Problem {
    Problem {
        machine: name.into(),
        cause: Cause::Certificate.to_string(),
        what: format!(
            "{name} cannot renew its certificate: it joined after the snapshot from which the \
             cluster was restored, or it was removed"
        ),
        cure: format!(
            "on {name}, run the command that `kontiki token create agent` prints; if it was \
             removed, run: kubectl delete node {name}"
        ),
    }
}

fn undecodable_objects(caches: &Caches) -> Vec<Problem> {
    let state = caches.state();
    let count = state.graph.undecodable().count();
    let named = state
        .graph
        .undecodable()
        .take(MAX_NAMED_OBJECTS)
        .map(|id| Problem {
            machine: String::new(),
            cause: Cause::StoredData.to_string(),
            what: format!(
                "the stored object {} {} cannot be decoded, so lists of its resource fail",
                id.kind, id.key
            ),
            cure: format!(
                "restore a backup or, on a server, delete the object: . /etc/kontiki/etcdctl.sh; \
             etcdctl del {}",
                storage_key(id)
            ),
        });
    let others = (count > MAX_NAMED_OBJECTS).then(|| Problem {
        machine: String::new(),
        cause: Cause::StoredData.to_string(),
        what: format!(
            "{} more stored objects cannot be decoded",
            count - MAX_NAMED_OBJECTS
        ),
        cure: "if kube-apiserver wrote them, restore its snapshot with `kontiki server install \
               --restore`, which converts them"
            .into(),
    });
    named.chain(others).collect()
}

fn storage_key(ObjectId { kind, key }: &ObjectId) -> String {
    let registry = Registry::builtin();
    let mut builtin = registry.storage_types();
    match builtin.find(|known| known.group == kind.group() && known.plural == kind.plural()) {
        Some(known) => known.storage_key(&key.namespace, &key.name),
        None => format!("/registry/{}/{}/{key}", kind.group(), kind.plural()),
    }
}
