//! The command that starts a member of a given cluster, as `kontiki member add` and `kontiki snapshot restore` print it.
//!
//! A member belongs to `kontiki store`, or to a server of Kubernetes. Which of them is to be started nobody can tell from outside, and each has its own
//! flags.

use std::path::Path;

use kontiki_store::raft::cluster_id;

/// The tokens of clusters that were given none, by what starts them.
const STORE_TOKEN: &str = "etcd-cluster";
const SERVER_TOKEN: &str = "kontiki";

/// What a member is started with.
pub(crate) struct Begin<'a> {
    pub(crate) name: &'a str,
    pub(crate) data_dir: Option<&'a Path>,
    /// Where the others reach it.
    pub(crate) peer_urls: &'a [String],
    /// All members, as `name=url`.
    pub(crate) cluster: Vec<String>,
    /// It joins a cluster that runs.
    pub(crate) joins: bool,
    /// What tells the cluster from others, if that is known.
    pub(crate) token: Option<&'a str>,
}

/// The token of a cluster, if it is one of those that clusters have by themselves.
pub(crate) fn token_of(cluster: u64) -> Option<&'static str> {
    [STORE_TOKEN, SERVER_TOKEN].into_iter().find(|token| cluster_id(token) == cluster)
}

/// Where to listen so that a URL is served: at its address, or at all of them if it has a name.
fn listen(url: &str) -> (&str, String) {
    let (scheme, place) = url.split_once("://").unwrap_or(("http", url));
    let port = place.rsplit_once(':').map_or("2380", |(_, port)| port);
    let addr = place.parse::<std::net::SocketAddr>().map_or_else(|_| format!("0.0.0.0:{port}"), |addr| addr.to_string());
    (scheme, addr)
}

impl Begin<'_> {
    /// The command lines.
    pub(crate) fn lines(&self) -> String {
        let dir = self.data_dir.map_or("DIR".into(), |dir| dir.display().to_string());
        let token = self.token.unwrap_or("TOKEN");
        let state = if self.joins { " --initial-cluster-state=existing" } else { "" };
        let line = |program: &str, listen: String, usual: &str| {
            let token = if token == usual { String::new() } else { format!(" --initial-cluster-token={token}") };
            let cluster = self.cluster.join(",");
            format!(
                "  kontiki {program} --name={} --data-dir={dir}{state}{token} \\\n    {listen} \\\n    --initial-cluster={cluster}",
                self.name
            )
        };
        let listens: Vec<String> =
            self.peer_urls.iter().map(|url| listen(url)).map(|(scheme, addr)| format!("{scheme}://{addr}")).collect();
        let store = line("store", format!("--listen-peer-urls={}", listens.join(",")), STORE_TOKEN);
        let unknown = if self.token.is_none() { "TOKEN is the --initial-cluster-token of the others.\n" } else { "" };
        if self.token == Some(STORE_TOKEN) {
            return format!("{store}\n");
        }
        let first = self.peer_urls.first().map_or("", String::as_str);
        let server = line("server", format!("--listen-peer={}", listen(first).1), SERVER_TOKEN);
        format!(
            "{store}\n\nor, for a server of Kubernetes, with --listen-api, --api-servers, --ca, --cert and --key as the others have them:\n\n{server}\n{unknown}"
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Command};

    /// The command lines in a text, as a shell reads them.
    fn commands(text: &str) -> Vec<Vec<String>> {
        let joined = text.replace("\\\n", " ");
        let lines = joined.lines().filter(|line| line.starts_with("  kontiki "));
        lines.map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
    }

    #[test]
    fn what_is_printed_can_be_typed() {
        let urls = ["https://db-2.example:2380".to_owned()];
        let begin = |token| Begin {
            name: "b",
            data_dir: Some(Path::new("/data")),
            peer_urls: &urls,
            cluster: vec!["a=https://10.0.0.1:2380".into(), "b=https://db-2.example:2380".into()],
            joins: true,
            token,
        };
        let store = begin(Some(STORE_TOKEN)).lines();
        assert_eq!(commands(&store).len(), 1, "{store}");
        let both = begin(token_of(cluster_id(SERVER_TOKEN))).lines();
        let [store, server] = &commands(&both)[..] else { panic!("{both}") };
        let Command::Store(line) = Cli::try_parse_from(store).unwrap().command else { panic!("{store:?}") };
        let given = line.serve.given().unwrap();
        assert_eq!((given.get("initial-cluster-token"), given.get("listen-peer-urls")), ("kontiki", "https://0.0.0.0:2380"));
        let more = ["--ca=a", "--cert=b", "--key=c"].map(str::to_owned);
        let Command::Server(crate::config::args::Daemon::Run(args)) = Cli::try_parse_from(server.iter().chain(&more)).unwrap().command
        else {
            panic!("{server:?}")
        };
        assert_eq!((args.member.initial_cluster_token.as_str(), args.member.initial_cluster.len()), ("kontiki", 2));
        assert!(begin(None).lines().contains("TOKEN is the"));
    }
}
