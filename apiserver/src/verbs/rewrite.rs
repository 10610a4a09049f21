//! Stores an object again without changing its content, so that it is in the current storage
//! version and under the current encryption key.

use kontiki_base::Revision;

use super::commit::PreparedWrite;
use super::state::Verbs;
use crate::admission::Admitted;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::storage::key_write::{KeyOp, KeyWrite};
use crate::storage::{Target, codec};

impl Verbs {
    /// Rewrites `object`, which is the stored form of `target` at `revision`. Does nothing if the
    /// object has been changed or deleted since.
    pub(crate) async fn rewrite(
        &self,
        target: Target,
        object: kontiki_tree::Value,
        revision: Revision,
    ) -> Result<()> {
        let options = server_write_options();
        let mut object = self
            .converter
            .migrate(&target.resource_type, object)
            .await?;
        let write = PreparedWrite {
            admitted: Admitted::internal(&options)?,
            write: KeyWrite {
                key: target.key(),
                expected_revision: revision,
                op: KeyOp::Put(codec::encode(&mut object)),
            },
            target,
            extra_writes: Vec::new(),
            preconditions: Vec::new(),
            old_object: None,
            object,
            created: false,
            deleted: false,
        };
        self.commit(&[write], &options).await.map(drop)
    }
}
