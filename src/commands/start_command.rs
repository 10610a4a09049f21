//! Formats the command that starts a member of a cluster, as printed by `kontiki member add` and
//! `kontiki snapshot restore`.
//!
//! A member runs under either `kontiki store` or `kontiki server`, which have different flags. A
//! client cannot always tell which one the user needs, so both may be printed.

use std::path::Path;

use kontiki_store::raft::{DEFAULT_SERVER_TOKEN, DEFAULT_STORE_TOKEN};

/// The settings that a member is started with.
pub(crate) struct StartCommand<'a> {
    pub(crate) name: &'a str,
    pub(crate) data_dir: Option<&'a Path>,
    pub(crate) peer_urls: &'a [String],
    /// All members, as `name=url`.
    pub(crate) initial_cluster: Vec<String>,
    /// Whether the member joins a running cluster.
    pub(crate) joins_existing: bool,
    /// The `--initial-cluster-token`, if it is known.
    pub(crate) token: Option<&'a str>,
}

/// Returns the scheme and listen address that serve a URL: its IP address, or all addresses if it
/// has a host name.
fn listen_address(url: &str) -> (&str, String) {
    let (scheme, host_port) = url.split_once("://").unwrap_or(("http", url));
    let port = host_port.rsplit_once(':').map_or("2380", |(_, port)| port);
    let addr = host_port
        .parse::<std::net::SocketAddr>()
        .map_or_else(|_| format!("0.0.0.0:{port}"), |addr| addr.to_string());
    (scheme, addr)
}

impl StartCommand<'_> {
    /// Returns the command lines to print.
    pub(crate) fn render(&self) -> String {
        let dir = self
            .data_dir
            .map_or("DIR".into(), |dir| dir.display().to_string());
        let token = self.token.unwrap_or("TOKEN");
        let state = if self.joins_existing {
            " --initial-cluster-state=existing"
        } else {
            ""
        };
        let line = |subcommand: &str, listen: String, default_token: &str| {
            let token = if token == default_token {
                String::new()
            } else {
                format!(" --initial-cluster-token={token}")
            };
            let initial_cluster = self.initial_cluster.join(",");
            format!(
                "  kontiki {subcommand} --name={} --data-dir={dir}{state}{token} \\\n    {listen} \
                 \\\n    --initial-cluster={initial_cluster}",
                self.name
            )
        };
        let listen_urls: Vec<String> = self
            .peer_urls
            .iter()
            .map(|url| listen_address(url))
            .map(|(scheme, addr)| format!("{scheme}://{addr}"))
            .collect();
        let store = line(
            "store",
            format!("--listen-peer-urls={}", listen_urls.join(",")),
            DEFAULT_STORE_TOKEN,
        );
        let uses_tls = self.peer_urls.iter().any(|url| url.starts_with("https:"));
        let tls = if uses_tls { " and certificates" } else { "" };
        let store = format!("{store}\n\nand add the flags for its client URLs{tls}");
        let token_note = if self.token.is_none() {
            "Replace TOKEN with the --initial-cluster-token of the other members.\n"
        } else {
            ""
        };
        if self.token == Some(DEFAULT_STORE_TOKEN) {
            return format!("{store}\n");
        }
        let first = self.peer_urls.first().map_or("", String::as_str);
        let server = line(
            "server",
            format!("--listen-peer={}", listen_address(first).1),
            DEFAULT_SERVER_TOKEN,
        );
        format!(
            "{store}\n\nor, for a Kubernetes server, add --listen-api, --api-servers, --ca, \
             --cert and --key as on the other servers:\n\n{server}\n{token_note}"
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::commands::cli::{Cli, Command};

    /// Extracts the `kontiki` command lines from `text`, split into arguments.
    fn extract_commands(text: &str) -> Vec<Vec<String>> {
        let joined = text.replace("\\\n", " ");
        let lines = joined.lines().filter(|line| line.starts_with("  kontiki "));
        lines
            .map(|line| line.split_whitespace().map(str::to_owned).collect())
            .collect()
    }

    #[test]
    fn printed_commands_parse() {
        let urls = ["https://db-2.example:2380".to_owned()];
        let start_command = |token| StartCommand {
            name: "b",
            data_dir: Some(Path::new("/data")),
            peer_urls: &urls,
            initial_cluster: vec![
                "a=https://10.0.0.1:2380".into(),
                "b=https://db-2.example:2380".into(),
            ],
            joins_existing: true,
            token,
        };
        let store = start_command(Some(DEFAULT_STORE_TOKEN)).render();
        assert_eq!(extract_commands(&store).len(), 1, "{store}");
        assert!(store.ends_with("and certificates\n"), "{store}");
        let both = start_command(Some(DEFAULT_SERVER_TOKEN)).render();
        let [store, server] = &extract_commands(&both)[..] else {
            panic!("{both}")
        };
        let Command::Store(store_args) = Cli::try_parse_from(store).unwrap().command else {
            panic!("{store:?}")
        };
        let values = store_args.serve.flag_values().unwrap();
        assert_eq!(
            (
                values.get("initial-cluster-token"),
                values.get("listen-peer-urls")
            ),
            ("kontiki", "https://0.0.0.0:2380")
        );
        let tls_flags = ["--ca=a", "--cert=b", "--key=c"].map(str::to_owned);
        let Command::Server(crate::commands::run_or_install::RunOrInstall::Run(args)) =
            Cli::try_parse_from(server.iter().chain(&tls_flags))
                .unwrap()
                .command
        else {
            panic!("{server:?}")
        };
        assert_eq!(
            (
                args.member.initial_cluster_token.as_str(),
                args.member.initial_cluster.len()
            ),
            ("kontiki", 2)
        );
        assert!(start_command(None).render().contains("Replace TOKEN with"));
    }
}
