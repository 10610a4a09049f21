//! The floating address during `kontiki server install`.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use kontiki_node::host::floating::Interface;
use kontiki_node::host::netlink::Netlink;

use super::installer::Installer;
use super::preflight;
use crate::client::machines::FailoverClient;
use crate::config::server::ServerArgs;
use crate::doctor;
use crate::doctor::report::{Check, Severity};
use crate::host::paths::STORE_DIR;

const SETTING: &str = "floating-address";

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

/// Checks a floating address that the configuration file does not have yet. Unlike the other checks,
/// this one also stops a server that is already installed.
pub(super) async fn check(installer: &Installer<ServerArgs>) -> Result<()> {
    let args = installer.service_args()?;
    let saved = installer
        .file
        .section("server")
        .filter(|_| installer.is_reinstall);
    let is_saved = saved.is_some_and(|saved| saved.get(SETTING) == installer.settings.get(SETTING));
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
        "the floating address has the problem above, and nothing was changed. To use it anyway, add \
         --ignore-preflight-errors floating"
    );
    Ok(())
}
