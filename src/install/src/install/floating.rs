//! The floating address and the load balancer's ranges during `kontiki server install`.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_node::host::floating::{Interface, vital_addresses};
use kontiki_node::host::netlink::Netlink;

use super::installer::Installer;
use super::preflight;
use crate::doctor;
use crate::doctor::report::{Check, Severity};
use kontiki_cluster::client::machines::FailoverClient;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::host::paths::STORE_DIR;

const SETTING: &str = "floating-address";
const RANGES_SETTING: &str = "load-balancer-ranges";

/// Gives a joining server the floating address of its cluster, unless it has its own setting.
pub(super) async fn inherit(installer: &mut Installer<ServerArgs>) -> Result<()> {
    let args = installer.service_args()?;
    let (Some(url), Some(token)) = (&installer.join, &installer.token) else {
        return Ok(());
    };
    if args.machine.witness || args.floating.floating_address.is_some() {
        return Ok(());
    }
    let mut client = FailoverClient::with_pin([url.clone()], token.pin)?;
    let (description, _) = preflight::describe_cluster(&mut client).await?;
    let Ok(api) = description.floating_address.parse::<SocketAddr>() else {
        return Ok(());
    };
    let address = api.ip();
    let netlink = Netlink::connect().context("cannot read this machine's addresses")?;
    let found = Interface::find(&netlink, address, None).await;
    let mut obstacle = found.err().map(|error| error.to_string());
    if obstacle.is_none() && api.port() != args.listen_api.port() {
        obstacle = Some(format!("its API is not on port {}", api.port()));
    }
    if obstacle.is_none() {
        installer.set(SETTING, address.to_string());
        let args = installer.service_args()?;
        let validated = args.floating.validate(args.listen_api);
        obstacle = validated.err().map(|error| error.to_string());
    }
    if let Some(obstacle) = obstacle {
        installer.settings.remove(SETTING);
        eprintln!("warning: this server will not hold the floating address {address}: {obstacle}");
    }
    Ok(())
}

/// Checks the addresses that the configuration file does not have yet. Unlike the other checks, these
/// also stop a server that is already installed.
pub(super) async fn check(installer: &Installer<ServerArgs>) -> Result<()> {
    if installer.settings.contains_key(RANGES_SETTING) && !is_saved(installer, RANGES_SETTING) {
        let args = installer.service_args()?;
        check_ranges(&args).await?;
    }
    check_api_address(installer).await
}

fn is_saved(installer: &Installer<ServerArgs>, setting: &str) -> bool {
    let saved = installer.file.section("server");
    let saved = saved.filter(|_| installer.is_reinstall);
    saved.is_some_and(|saved| saved.get(setting) == installer.settings.get(setting))
}

async fn check_ranges(args: &ServerArgs) -> Result<()> {
    let addresses = async { vital_addresses(&Netlink::connect()?).await }.await;
    for address in addresses.context("cannot read this machine's addresses")? {
        if let Some(range) = args.floating.range_with(address) {
            bail!(
                "--load-balancer-ranges {range} contains {address}, which belongs to this machine \
                 or to its router: choose addresses that no machine has"
            );
        }
    }
    Ok(())
}

async fn check_api_address(installer: &Installer<ServerArgs>) -> Result<()> {
    let args = installer.service_args()?;
    let is_saved = is_saved(installer, SETTING);
    let data_dir = &args.member.data_dir;
    let has_store = data_dir.join(STORE_DIR).exists();
    let Some(address) = args
        .floating
        .api_address()
        .filter(|_| !(is_saved && has_store))
    else {
        return Ok(());
    };
    let pin = match &installer.token {
        Some(token) => Some(token.pin),
        None if has_store => Some(doctor::floating::saved_pin(data_dir)?),
        None => None,
    };
    let api = SocketAddr::new(address, args.listen_api.port());
    let finding = doctor::floating::check(api, pin).await;
    if finding.severity != Severity::Ok {
        eprintln!("{finding}");
    }
    let ignored = &installer.args.ignore_preflight_errors;
    ensure!(
        finding.severity != Severity::Problem || ignored.contains(&Check::Floating),
        "the floating address has the problem above, and nothing was changed. To save it anyway, add \
         --ignore-preflight-errors floating"
    );
    Ok(())
}
