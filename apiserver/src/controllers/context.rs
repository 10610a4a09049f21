//! [`ControllerContext`]: what every controller of the API server is given.

use std::sync::Arc;

use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json::str_at;
use kontiki_tree::Value;

use crate::error::Result;
use crate::request::options::{controller_write_options, server_write_options};
use crate::request::user::server_user;
use crate::storage::{Storage, Target};
use crate::util::shutdown::Shutdown;
use crate::verbs::Verbs;
use crate::verbs::update::Update;

/// The parts that all controllers use. They read from `storage` and write through `verbs`.
#[derive(Clone)]
pub(crate) struct ControllerContext {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) shutdown: Shutdown,
    pub(crate) storage: Arc<Storage>,
    pub(crate) verbs: Arc<Verbs>,
}

impl ControllerContext {
    /// Deletes an object, unless it is already gone or has been replaced by one of the same name.
    pub(crate) async fn delete_object(&self, target: &Target, object: &Value) -> Result<()> {
        let preconditions = DeleteOptions {
            uid: Some(str_at(object, &["metadata", "uid"]).to_owned()),
            ..DeleteOptions::default()
        };
        let user = server_user();
        let options = server_write_options();
        match self
            .verbs
            .delete(&user, target, &preconditions, &options)
            .await
        {
            Err(status) if !matches!(status.code, Code::NotFound | Code::Conflict) => Err(status),
            _ => Ok(()),
        }
    }

    /// Makes an update that kube-controller-manager makes in Kubernetes, so admission can refuse it.
    pub(crate) async fn update_with_admission(&self, update: Update<'_>) -> Result<()> {
        let update = Update {
            is_internal: false,
            ..update
        };
        let options = controller_write_options();
        let user = server_user();
        self.verbs.update(&user, &update, &options).await.map(drop)
    }

    /// Changes an existing object without admission. `change` is called again after a conflict.
    pub(crate) async fn update_object(
        &self,
        target: &Target,
        change: impl Fn(&mut Value) + Send + Sync,
    ) -> Result<Value> {
        let update = Update::internal(target.clone(), move |live| {
            let mut new = live.clone();
            change(&mut new);
            Ok(new)
        });
        let options = server_write_options();
        let result = self.verbs.update(&server_user(), &update, &options).await?;
        Ok(result.object)
    }
}
