//! Schemas and levels as objects: the gate follows them, the default ones are always there, and each schema says whether it has a level.

use std::sync::Arc;

use kontiki_registry::flow::defaults::{self, GROUP, LEVELS, SCHEMAS};
use kontiki_registry::flow::schema::with_status;
use kontiki_registry::rbac::User;
use kontiki_registry::val::str_at;

use crate::core::Core;
use crate::error::Result;
use crate::tend;
use crate::verbs::create::NewObject;
use crate::verbs::transact::OneWrite;
use crate::verbs::update::Update;
use crate::verbs::{Target, WriteOptions};

const KINDS: &[(&str, &str)] = &[(GROUP, SCHEMAS), (GROUP, LEVELS)];
/// Statuses that are written in one transaction: etcd takes no more than 128 operations.
const AT_ONCE: usize = 100;

/// Keeps the gate in step with the caches until the server ends.
pub(crate) async fn run(core: Arc<Core>) {
    let configure = |core: Arc<Core>| async move {
        core.guards.gate.configure(&core.everything(GROUP, SCHEMAS, None).await?, &core.everything(GROUP, LEVELS, None).await?);
        Ok(())
    };
    if core.guards.gate.settings.enabled {
        tend::follow(core, KINDS, configure).await;
    }
}

/// Keeps the objects in order until the server ends.
pub(crate) async fn tend(core: Arc<Core>, user: &User, options: &WriteOptions) {
    let look = |core: Arc<Core>| async move {
        tend::leader_first(&core).await;
        ensure(&core, user, options).await
    };
    tend::follow(core, KINDS, look).await;
}

/// Creates the default objects that are missing, and writes the statuses that are due. What people have changed stays as it is.
pub(crate) async fn ensure(core: &Core, user: &User, options: &WriteOptions) -> Result<()> {
    let mut missing = Vec::new();
    for (plural, mut wanted) in [(LEVELS, defaults::levels()), (SCHEMAS, defaults::schemas())] {
        let (there, target) = (core.everything(GROUP, plural, None).await?, Target::of(&core.builtin(GROUP, "v1", plural), "", ""));
        wanted.retain(|one| !there.iter().any(|other| other["metadata"]["name"] == one["metadata"]["name"]));
        missing.extend(wanted.into_iter().map(|body| OneWrite::Create(NewObject { target: target.clone(), body, applied: false })));
    }
    if !missing.is_empty() {
        match core.transact(user, &missing, options).await {
            // Another server was faster, which is a change: there will be another look.
            Err(status) if status.code != kontiki_base::Code::AlreadyExists => return Err(status),
            _ => core.catch_up().await?,
        }
    }
    let (levels, row, now) = (core.everything(GROUP, LEVELS, None).await?, core.builtin(GROUP, "v1", SCHEMAS), core.now());
    let mut due = Vec::new();
    for schema in core.everything(GROUP, SCHEMAS, None).await? {
        if with_status(&schema, &levels, &now) != schema {
            let target = Target::of(&row, "", str_at(&schema, &["metadata", "name"]));
            due.push(OneWrite::Update(Update::own(target, |live| Ok(with_status(live, &levels, &now)))));
        }
    }
    for some in due.chunks(AT_ONCE) {
        core.transact(user, some, options).await?;
    }
    Ok(())
}
