//! Checks the files that a server's flags name, without starting the server.

use std::path::Path;

use anyhow::{Context as _, Result};
use kontiki_agents::autoscale::AutoscalerState;
use kontiki_apiserver::StaticToken;

use super::server::ServerArgs;
use crate::backup::target::check_target;
use crate::host::environment::server_env_file;
use crate::host::files::read_text;
use crate::host::paths::PKI_DIR;

/// Reads the file of `--token-auth-file`.
pub fn load_static_tokens(path: &Path) -> Result<Vec<StaticToken>> {
    StaticToken::parse_file(&read_text(path)?)
        .with_context(|| format!("{} is not a valid token file", path.display()))
}

/// Loads every file that the settings name, as the server would. The cluster's own certificates need
/// not exist yet.
pub async fn check_startup_files(args: &ServerArgs) -> Result<()> {
    args.node_monitor.validate()?;
    if let Some(path) = &args.token_auth_file {
        load_static_tokens(path)?;
    }
    args.node_groups.apply(&AutoscalerState::default())?;
    Box::pin(
        args.security
            .check_files(&args.member.data_dir.join(PKI_DIR)),
    )
    .await
}

/// Like [`check_startup_files`], and also tries the backup location in `config_file`.
pub async fn check_server_files(args: &ServerArgs, config_file: &Path) -> Result<()> {
    check_startup_files(args).await?;
    if let Some(backups) = args.backups() {
        let env_file = args.tls.installed.then(|| server_env_file(config_file));
        Box::pin(check_target(&backups, env_file.as_deref())).await?;
    }
    Ok(())
}
