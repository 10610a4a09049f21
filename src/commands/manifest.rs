//! `kontiki manifest`: prints optional objects that a cluster does not have by default.

use clap::Subcommand;

/// Subcommands of `kontiki manifest`.
#[derive(Debug, Subcommand)]
pub(crate) enum Manifest {
    /// Print the VerticalPodAutoscaler CRD. Once it is applied, the servers recommend resource
    /// requests for each VerticalPodAutoscaler
    Vpa,
    /// Print an Ingress controller (Traefik) that serves ports 80 and 443 of every node, and the
    /// default IngressClass
    Ingress,
}

impl Manifest {
    pub(crate) fn text(&self) -> &'static str {
        match self {
            Self::Vpa => kontiki_control::autoscale::vpa::CRD_YAML,
            Self::Ingress => include_str!("ingress.yaml"),
        }
    }
}
