//! [`Migration`]: what a kubeadm or k3s cluster becomes, and the report on it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kontiki_apiserver::{ClusterKeys, ObjectImporter};
use kontiki_base::format;
use kontiki_control::plural::counted;
use kontiki_registry::admission::node_port::NodePortRange;
use kontiki_store::snapshot::entries::Entries;
use yaml_serde::Value;

use super::objects::Objects;
use super::old_pki::{K3S, OldPki};
use super::old_settings::{BACKEND_FLAG, Found, ISSUER_FLAG, REQUIRED_FLAGS};
use kontiki_cluster::config::file::Settings;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::pki::ca::{CaSet, Predecessor};

/// The flags that take a list. The others get the first value that was found.
const LIST_FLAGS: [&str; 3] = [REQUIRED_FLAGS[0], REQUIRED_FLAGS[1], ISSUER_FLAG];

/// A converted cluster that has not been written yet.
pub(crate) struct Migration {
    pki: OldPki,
    objects: Objects,
    found: BTreeMap<&'static str, Found>,
    /// The settings that the administrator gave. They take precedence over `found`.
    given: Settings,
}

impl Migration {
    /// Converts the snapshot's keys. `pki_dir` defaults to the usual directory under `prefix`.
    pub(crate) async fn prepare(
        entries: Entries,
        pki_dir: Option<&Path>,
        prefix: &Path,
        args: &ServerArgs,
        given: Settings,
        cluster_keys: &ClusterKeys,
    ) -> Result<Self> {
        let pki = OldPki::read(pki_dir, prefix)?;
        let encryption_config = args.security.encryption_provider_config.clone();
        let importer = ObjectImporter::open(encryption_config)?;
        importer.set_cluster_keys(cluster_keys);
        let mut objects = Objects::convert(&importer, entries).await?;
        for public_key in &pki.token_keys {
            let (key, value) = importer
                .encode_token_key(public_key)
                .await
                .with_context(|| format!("cannot import the keys in {}", pki.dir.display()))?;
            objects.add(key, value);
        }
        let version = format::CLUSTER_KEY_FORMAT.to_string();
        objects.add(format::FORMAT_KEY.into(), version.into());
        Ok(Self {
            found: objects.sources.settings(),
            pki,
            objects,
            given,
        })
    }

    /// Fails with everything that prevents the migration. The new cluster must be as strict as the
    /// old one, unless the administrator `ignores_settings`.
    pub(crate) fn check(&self, ignores_settings: bool) -> Result<()> {
        let objects = &self.objects;
        let mut problems = objects.failures.clone();
        if let more @ 1.. = objects.failure_count - problems.len() as u64 {
            problems.push(format!("{} cannot be read", counted(more, "more object")));
        }
        if objects.lacks_key {
            problems.push(
                "pass the old API server's EncryptionConfiguration with \
                 --encryption-provider-config; k3s has it in server/cred/encryption-config.json"
                    .into(),
            );
        }
        if objects
            .root_ca
            .as_ref()
            .is_some_and(|bundle| !self.pki.is_trusted_by(bundle))
        {
            problems.push(format!(
                "the CA in {} belongs to another cluster than the snapshot: correct --restore-pki",
                self.pki.dir.display()
            ));
        }
        // An object that cannot be read may be the one that has the range.
        for flag in REQUIRED_FLAGS
            .into_iter()
            .filter(|_| objects.failure_count == 0)
        {
            if !self.found.contains_key(flag) && !self.given.contains_key(flag) {
                problems.push(format!(
                    "the snapshot does not record the old cluster's {flag}: pass it with --{flag}"
                ));
            }
        }
        for (flag, protection) in objects.sources.protections() {
            if !ignores_settings && !self.given.contains_key(flag.as_str()) {
                problems.push(format!(
                    "the old cluster {protection}: pass --{flag}, or do without it with \
                     --ignore-preflight-errors settings"
                ));
            }
        }
        ensure!(
            problems.is_empty(),
            "cannot take over the cluster; nothing was written:\n  {}",
            problems.join("\n  ")
        );
        Ok(())
    }

    /// Returns whether an encrypted object is carried over in plaintext.
    pub(crate) fn loses_encryption(&self) -> bool {
        self.objects.loses_encryption
    }

    /// Returns the old cluster's settings, by flag.
    pub(crate) fn settings(&self) -> impl Iterator<Item = (&'static str, Value)> {
        self.found.iter().map(|(flag, Found { values, .. })| {
            let value = if LIST_FLAGS.contains(flag) {
                values.clone().into()
            } else {
                values[0].as_str().into()
            };
            (*flag, value)
        })
    }

    /// Returns the CAs and the store's contents. `args` are the server's final settings.
    pub(crate) fn finish(self, args: &ServerArgs) -> Result<(CaSet, Entries)> {
        let predecessor = Predecessor {
            issuers: args.service_account_issuers.clone(),
            server_names: self.server_names().into_iter().collect(),
            has_kubelets: self.pki.layout.distribution != K3S,
            node_ports: Some(args.service_node_port_range)
                .filter(|range| *range != NodePortRange::default())
                .map(|range| range.to_string()),
            front_proxy: Some(self.pki.front_proxy),
        };
        let cas = CaSet::inherit(self.pki.server_ca, self.pki.client_ca, predecessor)?;
        Ok((cas, self.objects.entries))
    }

    fn server_names(&self) -> BTreeSet<String> {
        let mut names = self.pki.server_names.clone();
        names.extend(self.objects.sources.k3s_flag("--tls-san", ""));
        names
    }

    /// Returns what is and is not carried over, for the administrator.
    pub(crate) fn report(&self) -> String {
        let Self { pki, objects, .. } = self;
        let total: u64 = objects.carried.values().sum();
        let mut lines = vec![
            format!(
                "The snapshot is from a {} cluster.",
                pki.layout.distribution
            ),
            format!("\nCarried over: {total} objects"),
        ];
        lines.extend(
            objects
                .carried
                .iter()
                .map(|(name, count)| format!("{count:>7} {name}")),
        );
        lines.push(format!("\nCarried over from {}:", pki.dir.display()));
        lines.push("  the cluster's CA: kubeconfigs and kubelet certificates stay valid".into());
        lines.push("  the service account keys: tokens stay valid".into());
        lines.push("  the front proxy CA: aggregated APIs trust the new servers".into());
        let names: Vec<String> = self.server_names().into_iter().collect();
        lines.push(format!("  the API server's names: {}", names.join(", ")));
        lines.push("\nSettings:".into());
        for (flag, Found { values, source }) in &self.found {
            let overridden = if self.given.contains_key(*flag) {
                "; your own setting is used instead"
            } else {
                ""
            };
            lines.push(format!(
                "  --{flag} {} ({source}{overridden})",
                values.join(",")
            ));
        }
        if pki.layout.distribution != K3S && !self.given.contains_key("kubelet-insecure-tls") {
            lines.push(
                "  --kubelet-insecure-tls true (kubeadm's API server does not verify kubelets)"
                    .into(),
            );
        }
        lines.push("\nNot carried over:".into());
        lines.extend(
            objects
                .dropped
                .iter()
                .map(|(what, count)| format!("{count:>7} {what}")),
        );
        for flag in objects.sources.unhandled_flags() {
            lines.push(format!("        the old control plane's flag --{flag}"));
        }
        if objects.sources.protections().contains_key(BACKEND_FLAG) {
            lines.push("        WireGuard: pod traffic is not encrypted".into());
        }
        if pki.layout.distribution == K3S {
            lines.push(
                "        k3s's agents, Helm controller and manifests directory: replace each \
                 node's k3s with `kontiki agent install`"
                    .into(),
            );
        }
        if !objects.warnings.is_empty() {
            lines.push("\nCarried over, but without effect:".into());
            let warnings = objects.warnings.iter();
            lines.extend(warnings.map(|(warning, count)| format!("{count:>7} {warning}")));
        }
        lines.join("\n") + "\n"
    }
}
