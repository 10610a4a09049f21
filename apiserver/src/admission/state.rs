//! [`AdmissionChain`]: what the admission plugins read and call.

use std::sync::Arc;

use kontiki_registry::admission::DefaultPlugin;
use kontiki_registry::admission::node_port::NodePortRange;

use kontiki_base::env::Env;

use super::config::DynamicAdmission;
use super::settings::Plugins;
use crate::authz::Authorizer;
use crate::certificates::signer::ReloadableSigner;
use crate::egress::Egress;
use crate::extensions::Converter;
use crate::storage::Storage;

/// Admits writes. It is the only source of the proof that a commit requires.
pub(crate) struct AdmissionChain {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) egress: Arc<Egress>,
    pub(crate) converter: Arc<Converter>,
    pub(crate) authorizer: Arc<Authorizer>,
    /// The configured admission webhooks and policies.
    pub(crate) dynamic: Arc<DynamicAdmission>,
    pub(crate) plugins: Arc<Plugins>,
    pub(crate) signer: Arc<ReloadableSigner>,
    pub(crate) flow_control_enabled: bool,
    pub(crate) experiments_enabled: bool,
    pub(crate) node_ports: NodePortRange,
}

impl AdmissionChain {
    pub(crate) fn runs(&self, plugin: DefaultPlugin) -> bool {
        self.plugins.config.runs(plugin)
    }
}
