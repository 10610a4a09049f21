//! `kontiki token`: creates and revokes join tokens.

use anyhow::Result;
use clap::Subcommand;
use kontiki_cli::OutputArgs;
use kontiki_cluster::client::machines::connect;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::config::machine::parse_lifetime;
use kontiki_cluster::host::address::host_port;
use kontiki_cluster::pki::token::{JoinToken, Role};
use kontiki_proto::machine as pb;
use serde_json::json;

/// Subcommands of `kontiki token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token and print the command that uses it
    Create {
        /// Role that the token grants. A token can be used any number of times until it expires
        role: Role,
        /// Time until the token expires
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_lifetime)]
        ttl: i64,
        /// User name that a token of the role user grants
        #[arg(long, required_if_eq("role", "user"))]
        name: Option<String>,
        /// Comma-separated groups that a token of the role user grants
        #[arg(long, value_name = "LIST", value_delimiter = ',', requires = "name")]
        group: Vec<String>,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        kube: KubeArgs,
    },
    /// Revoke a join token. Machines that have already joined are not affected
    Revoke {
        /// Token to revoke, or its ID from `kontiki machine remove` or `kontiki machine list -o json`
        token: String,
        #[command(flatten)]
        kube: KubeArgs,
    },
}

impl TokenCommand {
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            Self::Create {
                role,
                ttl,
                name,
                group,
                output,
                kube,
            } => {
                let (mut client, servers) = connect(&kube).await?;
                let request = &pb::CreateTokenRequest {
                    role: role.to_string(),
                    seconds: ttl,
                    user: name.unwrap_or_default(),
                    groups: group,
                };
                let token: JoinToken = client
                    .call(async |mut server| server.create_token(request.clone()).await)
                    .await?
                    .text
                    .parse()?;
                // Prefer a server that responds. Behind a load balancer, none may be directly
                // reachable from here.
                let reachable = client
                    .with_servers(servers.clone())?
                    .describe()
                    .await
                    .ok()
                    .map(|(url, _)| url);
                let server = reachable
                    .as_ref()
                    .or(servers.first())
                    .map(|url| host_port(url));
                let command = token.join_command(server.unwrap_or("SERVER"));
                let report =
                    json!({ "token": token.to_string(), "server": server, "command": command });
                output.print(&report, || command)?;
                if role == Role::Server {
                    eprintln!(
                        "note: add the other servers' flags for backups, encryption and access \
                         (see their config.yaml), and first copy the files that they name"
                    );
                }
            }
            Self::Revoke { token, kube } => {
                connect(&kube)
                    .await?
                    .0
                    .call(async |mut server| {
                        server
                            .revoke_token(pb::Token {
                                text: token.clone(),
                            })
                            .await
                    })
                    .await?;
                println!("token revoked");
            }
        }
        Ok(())
    }
}
