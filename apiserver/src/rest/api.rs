//! [`RestApi`]: what the REST handlers call.

use std::sync::Arc;

use kontiki_base::env::Env;

use crate::admission::AdmissionChain;
use crate::authz::Authorizer;
use crate::egress::Egress;
use crate::history::History;
use crate::storage::Storage;
use crate::subresources::Subresources;
use crate::util::shutdown::Shutdown;
use crate::verbs::Verbs;

/// The REST front end.
pub(crate) struct RestApi {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) shutdown: Shutdown,
    pub(crate) storage: Arc<Storage>,
    pub(crate) verbs: Arc<Verbs>,
    pub(crate) history: Arc<History>,
    pub(crate) subresources: Arc<Subresources>,
    // The remaining parts serve only the subresources that connect to a node or a pod.
    pub(crate) egress: Arc<Egress>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) admission: Arc<AdmissionChain>,
}
