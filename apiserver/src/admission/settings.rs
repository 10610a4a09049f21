//! The plugins of `--enable-admission-plugins`, and their `AdmissionConfiguration`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki_registry::admission::optional::Plugin;
use kontiki_registry::admission::{Config, DefaultPlugin};
use kontiki_tree::{Value, json};
use serde::Deserialize;

use super::event_rate_limit::EventRateLimit;
use crate::error::ConfigError;
use crate::util::config_file;

/// kube-apiserver's optional plugins that need not be enabled, because their rules hold by default.
const IMPLIED: [&str; 3] = ["AlwaysAdmit", "NamespaceExists", "NodeRestriction"];
const OPTIONAL: &str = "AlwaysPullImages, DenyServiceExternalIPs, EventRateLimit, \
    ExtendedResourceToleration, LimitPodHardAntiAffinityTopology, \
    OwnerReferencesPermissionEnforcement, PodNodeSelector";
const UNSUPPORTED: [&str; 4] = [
    "AlwaysDeny",
    "ImagePolicyWebhook",
    "NamespaceAutoProvision",
    "PodTolerationRestriction",
];
const POD_SECURITY_VERSIONS: [&str; 3] = [
    "pod-security.admission.config.k8s.io/v1",
    "pod-security.admission.config.k8s.io/v1beta1",
    "pod-security.admission.config.k8s.io/v1alpha1",
];

/// The admission flags of a server.
#[derive(Clone, Debug, Default)]
pub struct AdmissionSettings {
    /// The names of the plugins to run besides the default ones.
    pub plugins: Vec<String>,
    /// The path of an `AdmissionConfiguration`.
    pub config_file: Option<PathBuf>,
    /// The default plugins to turn off.
    pub disabled: Vec<DefaultPlugin>,
}

impl AdmissionSettings {
    /// Returns whether kube-apiserver has a plugin with this name.
    pub fn is_known(plugin: &str) -> bool {
        let mut others = OPTIONAL.split(", ").chain(UNSUPPORTED);
        is_on_by_default(plugin) || others.any(|known| known == plugin)
    }

    /// Returns whether a server with these settings runs the plugin.
    pub fn runs(&self, plugin: &str) -> bool {
        let is_default = match DefaultPlugin::from_name(plugin) {
            Some(plugin) => !self.disabled.contains(&plugin),
            None => plugin == "NodeRestriction",
        };
        is_default || self.plugins.iter().any(|name| name.trim() == plugin)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AdmissionConfiguration {
    #[serde(default)]
    plugins: Vec<PluginEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginEntry {
    name: String,
    /// Relative to the file that names it.
    path: Option<PathBuf>,
    configuration: Option<Value>,
}

/// Returns the configuration of each plugin that has one. The file of a plugin that is not
/// `enabled` need not exist.
fn read_configurations(
    file: &Path,
    enabled: &BTreeSet<&str>,
) -> Result<BTreeMap<String, Value>, ConfigError> {
    let read = |path: &Path| config_file::to_document(&config_file::read(path)?);
    let document = read(file)?;
    // This form is older than the AdmissionConfiguration.
    if document.get("podNodeSelectorPluginConfig").is_some() {
        return Ok([("PodNodeSelector".into(), document)].into());
    }
    let versions = ["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
    let AdmissionConfiguration { plugins } =
        config_file::from_document(document, &versions, "AdmissionConfiguration")?;
    let mut configurations = BTreeMap::new();
    for PluginEntry {
        name,
        path,
        configuration,
    } in plugins
    {
        let configuration = match (configuration, path.filter(|path| path != Path::new(""))) {
            (Some(configuration), _) => configuration,
            (None, Some(_)) if !enabled.contains(&*name) => Value::Null,
            (None, Some(path)) => read(&file.with_file_name(&path)).map_err(|error| {
                ConfigError::within(format!("{name} in {}", path.display()), error)
            })?,
            (None, None) => continue,
        };
        if configurations.insert(name.clone(), configuration).is_some() {
            return Err(ConfigError::within(name, "is configured twice"));
        }
    }
    Ok(configurations)
}

/// The configurable plugins of a server.
#[derive(Default)]
pub(crate) struct Plugins {
    pub(super) config: Arc<Config>,
    pub(super) event_rate_limit: Option<EventRateLimit>,
    pub(super) checks_owner_references: bool,
}

impl Plugins {
    pub(crate) fn open(settings: &AdmissionSettings) -> Result<Self, ConfigError> {
        let names = settings.plugins.iter().map(|name| name.trim());
        let pod_security = settings.runs("PodSecurity").then_some("PodSecurity");
        let names = BTreeSet::from_iter(names.chain(pod_security));
        if settings.runs("NamespaceExists") && !settings.runs("NamespaceLifecycle") {
            return Err(ConfigError::invalid(
                "NamespaceExists needs NamespaceLifecycle: do not disable that",
            ));
        }
        let file = settings.config_file.as_deref();
        let mut configurations = file
            .map(|file| read_configurations(file, &names))
            .transpose()?
            .unwrap_or_default();
        let mut plugins = Self::default();
        Arc::make_mut(&mut plugins.config).disabled = settings.disabled.clone();
        for name in names {
            let enabled = plugins.enable(name, configurations.remove(name));
            enabled.map_err(|error| ConfigError::within(name, error))?;
        }
        for name in configurations.keys() {
            if settings.runs(name) || IMPLIED.contains(&name.as_str()) {
                return Err(ConfigError::within(name, NO_CONFIGURATION));
            }
            tracing::warn!(
                plugin = name,
                "a configured admission plugin is off: add it to --enable-admission-plugins"
            );
        }
        Ok(plugins)
    }

    fn enable(&mut self, name: &str, configuration: Option<Value>) -> Result<(), ConfigError> {
        let Config {
            pod_security,
            optional,
            ..
        } = Arc::make_mut(&mut self.config);
        match (name, configuration) {
            ("PodSecurity", Some(document)) => {
                let kind = "PodSecurityConfiguration";
                *pod_security = config_file::from_document(document, &POD_SECURITY_VERSIONS, kind)?;
            }
            ("EventRateLimit", Some(document)) => {
                self.event_rate_limit = Some(EventRateLimit::new(document)?)
            }
            ("EventRateLimit", None) => {
                return Err(ConfigError::invalid(
                    "needs its limits in --admission-control-config-file",
                ));
            }
            ("PodNodeSelector", document) => {
                let selectors = serde_path_to_error::deserialize(&document.unwrap_or(json!({})));
                optional.push(Plugin::PodNodeSelector(
                    selectors.map_err(ConfigError::invalid)?,
                ));
            }
            (_, Some(_)) => {
                self.enable(name, None)?;
                return Err(ConfigError::invalid(NO_CONFIGURATION));
            }
            ("AlwaysPullImages", _) => optional.push(Plugin::AlwaysPullImages),
            ("DenyServiceExternalIPs", _) => optional.push(Plugin::DenyServiceExternalIPs),
            ("ExtendedResourceToleration", _) => optional.push(Plugin::ExtendedResourceToleration),
            ("LimitPodHardAntiAffinityTopology", _) => {
                optional.push(Plugin::LimitPodHardAntiAffinityTopology)
            }
            ("OwnerReferencesPermissionEnforcement", _) => self.checks_owner_references = true,
            _ if is_on_by_default(name) || name.is_empty() => {}
            _ => {
                return Err(ConfigError::Invalid(format!(
                    "is not supported; the optional plugins are {OPTIONAL}"
                )));
            }
        }
        Ok(())
    }
}

const NO_CONFIGURATION: &str = "takes no configuration in Kontiki: remove it from the file";

fn is_on_by_default(name: &str) -> bool {
    DefaultPlugin::from_name(name).is_some() || IMPLIED.contains(&name)
}
