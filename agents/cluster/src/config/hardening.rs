//! The flags of kube-apiserver that hardening guides set. Apart from those for TLS, they can only
//! state what always holds.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{ArgAction, Args};
use kontiki_apiserver::AdmissionSettings;
use kontiki_machinery::duration_flags::parse_duration_or_nanos;
use kontiki_registry::admission::DefaultPlugin;
use kontiki_store::config::{cipher_suites, find_cipher_suite};
use rustls::SupportedCipherSuite;

const HEADING: &str = "Hardening";

#[derive(Debug, Args)]
pub(super) struct HardeningArgs {
    /// Minimum TLS version of the API server
    #[arg(
        long,
        help_heading = HEADING,
        value_name = "VERSION",
        default_value = "VersionTLS12",
        value_parser = ["VersionTLS12", "VersionTLS13"]
    )]
    pub(super) tls_min_version: String,

    /// TLS 1.2 cipher suites that the API server may offer [default: ECDHE with AES-GCM or
    /// ChaCha20]
    #[arg(long, help_heading = HEADING, value_name = "LIST", value_delimiter = ',')]
    tls_cipher_suites: Vec<String>,

    /// Admission plugins that must be off. The default plugins cannot be turned off
    #[arg(long, help_heading = HEADING, value_name = "LIST", value_delimiter = ',')]
    disable_admission_plugins: Vec<String>,

    /// Must be false: there are no profiling endpoints
    #[arg(long, help_heading = HEADING, value_name = "BOOL", action = ArgAction::Set)]
    profiling: Option<bool>,

    /// Must be true: a token is valid only while its service account exists
    #[arg(long, help_heading = HEADING, value_name = "BOOL", action = ArgAction::Set)]
    service_account_lookup: Option<bool>,

    /// Must be 1m, the timeout of all requests other than watches and streams
    #[arg(long, help_heading = HEADING, value_name = "DURATION", value_parser = parse_duration_or_nanos)]
    request_timeout: Option<Duration>,
}

impl HardeningArgs {
    pub(super) fn disabled_default_plugins(&self) -> Vec<DefaultPlugin> {
        let names = self.disable_admission_plugins.iter();
        names
            .filter_map(|name| DefaultPlugin::from_name(name.trim()))
            .collect()
    }

    /// Fails if a flag states something that does not hold.
    pub(super) fn check(&self, admission: &AdmissionSettings) -> Result<()> {
        ensure!(
            self.profiling != Some(true),
            "--profiling must be false: there are no profiling endpoints"
        );
        ensure!(
            self.service_account_lookup != Some(false),
            "--service-account-lookup cannot be turned off"
        );
        ensure!(
            self.request_timeout
                .is_none_or(|timeout| timeout == kontiki_apiserver::REQUEST_TIMEOUT),
            "--request-timeout cannot be changed from 1m: remove it"
        );
        for plugin in self
            .disable_admission_plugins
            .iter()
            .map(|name| name.trim())
        {
            ensure!(
                plugin.is_empty() || AdmissionSettings::is_known(plugin),
                "unknown plugin {plugin:?} in --disable-admission-plugins"
            );
            ensure!(
                !admission.runs(plugin),
                "cannot disable {plugin}: it is always on, or in --enable-admission-plugins"
            );
        }
        Ok(())
    }

    /// Returns `None` if all suites are allowed. Guides also list suites that are never offered.
    pub(super) fn tls12_suites(&self) -> Result<Option<Vec<SupportedCipherSuite>>> {
        if self.tls_min_version == "VersionTLS13" {
            return Ok(Some(Vec::new()));
        }
        if self.tls_cipher_suites.is_empty() {
            return Ok(None);
        }
        let mut suites = Vec::new();
        for name in &self.tls_cipher_suites {
            if let Some(suite) = find_cipher_suite(name.trim()) {
                suites.push(suite);
            } else {
                tracing::warn!(
                    name,
                    "a suite of --tls-cipher-suites is not supported, and is not offered"
                );
            }
        }
        ensure!(
            !suites.is_empty(),
            "--tls-cipher-suites has none of the supported suites: {}",
            cipher_suites().join(", ")
        );
        Ok(Some(suites))
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    fn parse(flag: &str) -> HardeningArgs {
        let command = HardeningArgs::augment_args(Command::new("server"));
        HardeningArgs::from_arg_matches(&command.get_matches_from(["server", flag])).unwrap()
    }

    #[test]
    fn only_values_that_hold_are_accepted() {
        for (flag, accepted, refused) in [
            ("profiling", "false", "true"),
            ("service-account-lookup", "true", "false"),
            ("request-timeout", "60s", "300s"),
            ("disable-admission-plugins", "AlwaysAdmit", "ServiceAccount"),
            (
                "disable-admission-plugins",
                "AlwaysDeny,PodNodeSelector",
                "ServiceAcount",
            ),
        ] {
            let check =
                |value| parse(&format!("--{flag}={value}")).check(&AdmissionSettings::default());
            check(accepted).unwrap();
            check(refused).unwrap_err();
        }
    }

    #[test]
    fn unsupported_cipher_suites_are_left_out() {
        let count = |flag: &str| {
            parse(flag)
                .tls12_suites()
                .unwrap()
                .map(|suites| suites.len())
        };
        let weak = "--tls-cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA";
        parse(weak).tls12_suites().unwrap_err();
        assert_eq!(
            count(&format!("{weak},TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305")),
            Some(1)
        );
        assert_eq!(count("--tls-min-version=VersionTLS13"), Some(0));
        assert_eq!(count("--tls-min-version=VersionTLS12"), None);
    }
}
