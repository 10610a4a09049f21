//! Who may do what: the fixed rules of `rbac` first, then what a node's pods need, then roles and bindings, kept as an index beside the watch cache.
//!
//! Cluster roles that are made of others are put together here, too, and the roles of a fresh cluster are created.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::{Code, Revision};
use kontiki_registry::admit::Request;
use kontiki_registry::flow::defaults as flow;
use kontiki_registry::rbac::{self, Decision, Target as Asked, User};
use kontiki_registry::roles::nodes::Needed;
use kontiki_registry::roles::{self, Grant, Kind, Policy, Refusal, Rule};
use kontiki_registry::row::Row;
use kontiki_registry::select::LabelSelector;
use kontiki_registry::status::Status;
use kontiki_registry::{signing, val};
use serde_json::{Value, json};

use crate::audit::notes;
use crate::bootstrap::{options, server_user};
use crate::cache::row::RowCache;
use crate::core::Core;
use crate::error::Result;
use crate::tend;
use crate::verbs::create::NewObject;
use crate::verbs::transact::OneWrite;
use crate::verbs::update::Update;
use crate::verbs::{Said, Target};

/// Wait before a failed attempt is repeated.
const RETRY: Duration = Duration::from_millis(200);
/// The annotation of audit events that says whether a request was let in.
const DECISION: &str = "authorization.k8s.io/decision";
/// Roles and bindings that are created in one transaction: etcd takes no more than 128 operations.
const AT_ONCE: usize = 100;

/// Roles and bindings as they are now.
#[derive(Debug, Default)]
pub(crate) struct Access(RwLock<Arc<Policy>>);

impl Access {
    fn policy(&self) -> Arc<Policy> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Core {
    /// Decides a request. The text says which binding lets it through, if one does.
    pub(crate) fn decide(&self, user: &User, verb: &str, target: Asked<'_>) -> (Decision, String) {
        match rbac::authorize(user, verb, target) {
            Decision::Allow => (Decision::Allow, String::new()),
            Decision::Deny(why) if !why.is_empty() => (Decision::Deny(why), String::new()),
            Decision::Deny(_) => match user.node().zip(Needed::asked(verb, target)) {
                Some((node, asked)) if self.node_needs(node, asked) => (Decision::Allow, "a pod of this node needs it".into()),
                of_node => match (self.access.policy().authorize(user, verb, target), of_node) {
                    ((Decision::Deny(_), _), Some((node, _))) => {
                        (Decision::Deny(format!("no relationship found between node '{node}' and this object")), String::new())
                    }
                    (decided, _) => decided,
                },
            },
        }
    }

    /// Lets a request in or refuses it, and tells the audit log.
    pub(crate) fn allow(&self, user: &User, verb: &str, target: Asked<'_>) -> Result<()> {
        let (decision, reason) = self.decide(user, verb, target);
        notes::annotate(DECISION, if decision == Decision::Allow { "allow" } else { "forbid" });
        notes::annotate("authorization.k8s.io/reason", &reason);
        match decision {
            Decision::Allow => Ok(()),
            Decision::Deny(why) => Err(rbac::forbidden(user, verb, target, &why)),
        }
    }

    /// The same, of a request that a node may make before this server knows why. `labels`: its label selector.
    pub(crate) async fn allow_patiently(&self, user: &User, verb: &str, target: Asked<'_>, labels: &str) -> Result<()> {
        let allowed = self.allow(user, verb, target);
        if allowed.is_err() && Box::pin(self.node_may_after_all(user, verb, target, labels)).await? {
            notes::annotate(DECISION, "allow");
            return Ok(());
        }
        allowed
    }

    /// Admits a write of one of the kinds that the guards themselves go by.
    pub(crate) fn check_write(
        &self,
        request: &Request<'_>,
        target: &Target,
        new: &mut Value,
        old: Option<&Value>,
        said: &Said,
    ) -> Result<()> {
        match (target.row.group.as_str(), target.row.plural.as_str(), old) {
            (signing::GROUP, signing::REQUESTS, None) => self.check_signing_request(request, target, new, said),
            ("", "pods", None) => self.check_mirror_owner(request, new),
            (signing::GROUP, signing::REQUESTS, Some(old)) => {
                self.check_signing_status(request.user, target, request.sub.map_or("", |sub| &sub.name), new, old)
            }
            (flow::GROUP, plural, Some(old)) if flow::changes_fixed(plural, &target.name, new, old) => {
                Err(Status::forbidden(&target.row, &target.name, "its spec is fixed: make a FlowSchema and a level of your own"))
            }
            (flow::GROUP, ..) if !self.guards.gate.settings.enabled => {
                said.add(&["this has no effect: the server was started with --enable-priority-and-fairness=false".into()]);
                Ok(())
            }
            _ => self.check_grant(request.user, target, new, old),
        }
    }

    /// The rules that a user has in a namespace; whether that is all that can be said.
    pub(crate) fn rules_of(&self, user: &User, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        let policy = self.access.policy();
        let (rules, errors) = policy.rules(user, namespace);
        (rules.into_iter().cloned().collect(), errors)
    }

    /// Roles and bindings are written only by those who have what they grant.
    fn check_grant(&self, user: &User, target: &Target, new: &Value, old: Option<&Value>) -> Result<()> {
        let Some((kind, _)) = (target.row.group == roles::GROUP).then(|| kind_of(&target.row)).flatten() else { return Ok(()) };
        let grant = Grant { kind, namespace: &target.namespace, name: &target.name, new, old };
        let may = |verb: &str, asked: Asked<'_>| self.decide(user, verb, asked).0;
        roles::check(&self.access.policy(), user, grant, &may).map_err(|refusal| match refusal {
            Refusal::Forbidden(why) => Status::forbidden(&target.row, &target.name, &why),
            Refusal::NoRole(what) => Status::new(Code::NotFound, what),
        })
    }
}

fn kind_of(row: &Row) -> Option<(Kind, &'static str)> {
    Kind::ALL.into_iter().find(|(_, plural)| *plural == row.plural)
}

/// What has been taken from one cache: revisions by key.
type Seen = BTreeMap<Bytes, Revision>;

/// Keeps the index in step with the caches until the server ends.
pub(crate) async fn run(core: Arc<Core>) {
    let rows = Kind::ALL.map(|(kind, plural)| (kind, core.builtin(roles::GROUP, "v1", plural)));
    let mut seen: [Seen; 4] = Default::default();
    loop {
        let mut caches = Vec::new();
        for (_, row) in &rows {
            caches.extend(core.cache(row).await);
        }
        let [a, b, c, d] = caches.as_slice() else {
            core.env.sleep(RETRY).await;
            continue;
        };
        let (mut ta, mut tb, mut tc, mut td) = (a.subscribe(), b.subscribe(), c.subscribe(), d.subscribe());
        let mut policy = core.access.policy();
        let changed =
            caches.iter().zip(&rows).zip(&mut seen).map(|((cache, (kind, _)), seen)| take(&core, *kind, cache, seen, &mut policy));
        // Every cache is looked at.
        if changed.fold(false, |any, one| any | one) {
            *core.access.0.write().unwrap_or_else(PoisonError::into_inner) = policy;
        }
        // No sender can be gone: the caches are held here.
        tokio::select! {
            _ = ta.changed() => {}
            _ = tb.changed() => {}
            _ = tc.changed() => {}
            _ = td.changed() => {}
            () = core.stopped() => return,
        }
    }
}

/// Puts cluster roles together that are made of others, until the server ends. Every server does: a leader may be gone before it has, and of a
/// remote store none of them leads.
pub(crate) async fn assemble(core: Arc<Core>) {
    let row = core.builtin(roles::GROUP, "v1", "clusterroles");
    loop {
        let Some(cache) = core.cache(&row).await else {
            core.env.sleep(RETRY).await;
            continue;
        };
        let mut changes = cache.subscribe();
        if let Err(status) = aggregate(&core, &cache).await {
            tracing::debug!(%status, "cluster roles that are made of others are not up to date");
            core.env.sleep(RETRY).await;
            continue;
        }
        // The sender cannot be gone: the cache is held here.
        let _ = changes.changed().await;
        tend::leader_first(&core).await;
    }
}

/// Takes over what has changed in a cache; whether anything has.
fn take(core: &Core, kind: Kind, cache: &RowCache, seen: &mut Seen, policy: &mut Arc<Policy>) -> bool {
    let (_, objects) = cache.snapshot(cache.row.storage_prefix(None).as_bytes(), || core.hub.applied());
    let now: Seen = objects.iter().map(|object| (object.key.clone(), object.revision)).collect();
    if now == *seen {
        return false;
    }
    let place = |key: &Bytes| {
        let key = String::from_utf8_lossy(key).into_owned();
        let mut parts = key.rsplit('/').map(str::to_owned);
        let name = parts.next().unwrap_or_default();
        let namespace = if cache.row.namespaced { parts.next().unwrap_or_default() } else { String::new() };
        (namespace, name)
    };
    let policy = Arc::make_mut(policy);
    for gone in seen.keys().filter(|key| !now.contains_key(*key)) {
        let (namespace, name) = place(gone);
        policy.set(kind, &namespace, &name, None);
    }
    for object in objects.iter().filter(|object| seen.get(&object.key) != Some(&object.revision)) {
        let (namespace, name) = place(&object.key);
        policy.set(kind, &namespace, &name, Some(&object.value()));
    }
    *seen = now;
    true
}

/// Writes the rules of cluster roles that are made of others.
async fn aggregate(core: &Core, cache: &RowCache) -> Result<()> {
    let (_, objects) = cache.snapshot(cache.row.storage_prefix(None).as_bytes(), || core.hub.applied());
    let all: Vec<Value> = objects.iter().map(|object| object.value()).collect();
    for role in all.iter().filter(|role| !role["aggregationRule"].is_null()) {
        let rules = collected(role, &all);
        if role["rules"] == rules {
            continue;
        }
        let target = Target::of(&cache.row, "", val::str_at(role, &["metadata", "name"]));
        let update = Update::own(target, move |live| {
            let mut new = live.clone();
            new["rules"] = rules.clone();
            Ok(new)
        });
        core.update(&server_user(), &update, &options()).await?;
    }
    Ok(())
}

/// The rules of every role that one of its selectors matches, by name, each once.
fn collected(role: &Value, all: &[Value]) -> Value {
    let mut rules: Vec<Value> = Vec::new();
    let own = &role["metadata"]["name"];
    for selector in val::list_at(role, &["aggregationRule", "clusterRoleSelectors"]) {
        let Ok(selector) = LabelSelector::from_object(selector) else { continue };
        for other in all.iter().filter(|other| other["metadata"]["name"] != *own) {
            if selector.matches(other) {
                for rule in val::list_at(other, &["rules"]) {
                    if !rules.contains(rule) {
                        rules.push(rule.clone());
                    }
                }
            }
        }
    }
    json!(rules)
}

/// Creates the roles and bindings of a fresh cluster that are not there. What people have changed stays as it is.
pub(crate) async fn ensure_defaults(core: &Arc<Core>) -> Result<()> {
    loop {
        let mut beaten = false;
        for some in missing_defaults(core).await?.chunks(AT_ONCE) {
            match core.transact(&server_user(), some, &options()).await {
                Ok(_) => tracing::info!(objects = some.len(), "created default roles"),
                Err(status) if status.code == Code::AlreadyExists => beaten = true,
                Err(status) => return Err(status),
            }
        }
        if !beaten {
            return Ok(());
        }
        // Another server was faster with some of them, and may not get to the rest.
        core.catch_up().await?;
    }
}

async fn missing_defaults(core: &Core) -> Result<Vec<OneWrite<'static>>> {
    let mut missing = Vec::new();
    for default in roles::defaults() {
        let plural = Kind::ALL.into_iter().find(|(kind, _)| *kind == default.kind).map_or("", |(_, plural)| plural);
        let row = core.builtin(roles::GROUP, "v1", plural);
        let there = core.read_for_write(&Target::of(&row, default.namespace, default.name)).await?.value.is_some();
        if !there {
            let target = Target::of(&row, default.namespace, "");
            missing.push(OneWrite::Create(NewObject { target, body: default.object, applied: false }));
        }
    }
    Ok(missing)
}
