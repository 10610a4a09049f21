//! The flags for addresses that move between machines: the API's, and those of LoadBalancer
//! Services. The doc comments in this file are the `--help` text.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_control::load_balancer::{AddressRange, LoadBalancerSettings};
use kontiki_control::proxy::cidr::is_special;

use super::heading;

#[derive(Debug, Args)]
pub struct FloatingArgs {
    /// Free IP address in the servers' subnet, at which one fit server serves the API. `none`
    /// removes it. Installed servers only [default: when joining, that of the cluster]
    #[arg(long, value_name = "IP", value_parser = parse_floating, help_heading = heading::API)]
    pub floating_address: Option<FloatingAddress>,

    /// Free addresses in the nodes' subnet for LoadBalancer Services, as CIDRs or FIRST-LAST. Give
    /// all servers the same ranges [default: Services get the addresses of the nodes]
    #[arg(long, value_name = "LIST", value_delimiter = ',', help_heading = heading::NETWORK)]
    load_balancer_ranges: Vec<AddressRange>,

    /// Leave LoadBalancer Services to other software, such as MetalLB or a cloud controller. Give
    /// this flag to all servers
    #[arg(long, help_heading = heading::NETWORK)]
    disable_load_balancer: bool,
}

/// The value of `--floating-address`. `None` stands for `none`.
#[derive(Clone, Copy, Debug)]
pub struct FloatingAddress(Option<IpAddr>);

fn parse_floating(text: &str) -> Result<FloatingAddress> {
    if text == "none" {
        return Ok(FloatingAddress(None));
    }
    let ip = text.parse().ok().filter(|ip| !is_special(*ip));
    let ip = ip.context("expected an address such as 192.168.1.10, without a prefix or a port")?;
    Ok(FloatingAddress(Some(ip)))
}

impl FloatingArgs {
    /// Returns the API's floating address.
    pub fn api_address(&self) -> Option<IpAddr> {
        self.floating_address?.0
    }

    pub fn load_balancer(&self) -> LoadBalancerSettings {
        LoadBalancerSettings {
            is_disabled: self.disable_load_balancer,
            ranges: self.load_balancer_ranges.clone(),
        }
    }

    /// Returns the load balancer's range that contains `address`.
    pub fn range_with(&self, address: IpAddr) -> Option<AddressRange> {
        let mut ranges = self.load_balancer_ranges.iter().copied();
        ranges.find(|range| range.contains(address))
    }

    /// Checks the flags against each other and against the server's API listener.
    pub fn validate(&self, listen_api: SocketAddr) -> Result<()> {
        ensure!(
            !self.disable_load_balancer || self.load_balancer_ranges.is_empty(),
            "load-balancer-ranges has no effect with disable-load-balancer: remove one of them from \
             the flags or from the configuration file"
        );
        if let Some(address) = self.api_address() {
            if let Some(range) = self.range_with(address) {
                bail!(
                    "the floating address {address} is in --load-balancer-ranges {range}, so a \
                     Service could get it: leave it out of the ranges"
                );
            }
            let port = listen_api.port();
            let wildcard = if address.is_ipv4() { "0.0.0.0" } else { "[::]" };
            ensure!(
                listen_api.ip().is_unspecified() && (listen_api.is_ipv6() || address.is_ipv4()),
                "the API listens on {listen_api}, which does not include the floating address \
                 {address}: add --listen-api {wildcard}:{port}"
            );
        }
        Ok(())
    }

    /// Checks that the addresses are outside the cluster's own ranges, and of its IP families.
    pub fn validate_in(&self, network: &ClusterNetwork) -> Result<()> {
        for cidr in network.all_cidrs() {
            if let Some(address) = self.api_address() {
                ensure!(
                    !cidr.contains(&address),
                    "--floating-address {address} is in {cidr}, which belongs to pods or Services: \
                     choose an address in the servers' subnet"
                );
            }
            for range in &self.load_balancer_ranges {
                ensure!(
                    !range.overlaps(cidr),
                    "--load-balancer-ranges {range} overlaps {cidr}, which belongs to pods or \
                     Services: choose addresses in the nodes' subnet"
                );
            }
        }
        for range in &self.load_balancer_ranges {
            let family = range.family();
            ensure!(
                network.families().contains(&family),
                "--load-balancer-ranges {range} cannot be used, because the cluster has no {family}"
            );
        }
        Ok(())
    }
}
