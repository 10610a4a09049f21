//! Collects each server's view of the cluster, and summaries of its objects.

use anyhow::{Result, ensure};
use futures::future::{join, join_all, join3, select_ok};
use kontiki_client::json::{list_at, str_at};
use kontiki_client::kube::{KubeClient, Method};
use kontiki_cluster::client::machines::{NotInstalled, discover};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_server::status::report::STATUS_PATH;
use serde_json::Value;
use tokio::time::Instant;

use super::part::{Part, before};
use super::summary::{RESOURCES, summarize};

/// The files of each server besides its version. The status includes members and elections.
const SERVER_FILES: [(&str, &str); 7] = [
    ("status.json", STATUS_PATH),
    ("livez.txt", "/livez?verbose"),
    ("readyz.txt", "/readyz?verbose"),
    ("metrics.txt", "/metrics"),
    ("metrics-store.txt", "/metrics/store"),
    ("metrics-scheduler.txt", "/metrics/scheduler"),
    ("metrics-controllers.txt", "/metrics/controller-manager"),
];

const PAGE_SIZE: &str = "250";

pub(super) async fn collect(kube: Result<KubeArgs>, deadline: Instant) -> Vec<Part> {
    let connect = async {
        let kube = kube?;
        // The kubeconfig can be a pipe whose writer hangs.
        let client = tokio::task::spawn_blocking(move || kube.connect()).await??;
        // Otherwise each request would run a failing credential plugin again.
        client.load_credentials().await?;
        Ok(client)
    };
    let client = match before(deadline, connect).await {
        Ok(client) => client,
        Err(error) => return vec![Part::missing("cluster", error)],
    };
    let servers = client.each_server();
    let lists = RESOURCES.map(|(resource, fields)| {
        let servers = &servers;
        Part::collect(
            format!("cluster/{resource}.jsonl"),
            deadline,
            async move |part: &mut Part| list(servers, resource, fields, part).await,
        )
    });
    let views = servers
        .iter()
        .map(|(url, server)| collect_server(url, server, deadline));
    let others = Box::pin(collect_other_servers(&client, deadline));
    let (mut parts, views, others) = join3(join_all(lists), join_all(views), others).await;
    parts.extend(views.into_iter().flatten().chain(others));
    parts
}

/// Collects from the addresses that an installed cluster advertises and the kubeconfig lacks. It
/// names only the local server, a proxy or a load balancer.
async fn collect_other_servers(client: &KubeClient, deadline: Instant) -> Vec<Part> {
    let connector = client.connector();
    let mut urls = match before(deadline, discover(connector)).await {
        Ok((_, urls)) => urls,
        Err(error) if error.is::<NotInstalled>() => return Vec::new(),
        Err(error) => {
            let error = error.context("cannot discover the other servers");
            return vec![Part::missing("servers", error)];
        }
    };
    urls.retain(|url| !connector.servers.contains(url));
    let views = urls.into_iter().map(|url| async move {
        let server = KubeClient::new(connector.for_server(url.clone()).await, String::new());
        collect_server(&url, &server, deadline).await
    });
    join_all(views).await.into_iter().flatten().collect()
}

async fn collect_server(url: &str, server: &KubeClient, deadline: Instant) -> Vec<Part> {
    let address = url
        .rsplit('@')
        .next()
        .unwrap_or(url)
        .trim_start_matches("https://");
    let is_special = |c: char| !c.is_ascii_alphanumeric() && c != '.' && c != '-';
    let dir = format!("servers/{}", address.replace(is_special, "_"));
    let collect_file = |(name, path): (&'static str, &'static str)| {
        Part::collect(
            format!("{dir}/{name}"),
            deadline,
            async move |part: &mut Part| download(server, path, part).await,
        )
    };
    let version = collect_file(("version.json", "/version"));
    let (version, mut parts) = join(version, join_all(SERVER_FILES.map(collect_file))).await;
    match version.error {
        // One error is enough for a server that is down.
        Some(error) if parts.iter().all(|part| part.bytes.is_empty()) => {
            return vec![Part::missing(dir, error)];
        }
        _ => parts.push(version),
    }
    parts
}

/// Keeps the body of an error too: that of a health endpoint names the failed checks.
async fn download(server: &KubeClient, path: &str, part: &mut Part) -> Result<()> {
    let mut response = server
        .request(Method::GET, path, "*/*", &Value::Null)
        .await?;
    while let Some(chunk) = response.chunk().await? {
        part.append(chunk)?;
    }
    let status = response.status();
    ensure!(status.is_success(), "the server responded with {status}");
    Ok(())
}

/// Appends one line for each object, from the server that responds first.
async fn list(
    servers: &[(String, KubeClient)],
    resource: &str,
    fields: &[&str],
    part: &mut Part,
) -> Result<()> {
    let first_page = &format!("/api/v1/{resource}?limit=1");
    let attempts = servers.iter().map(|(_, server)| {
        Box::pin(async move { server.get(first_page).await.map(|page| (server, page)) })
    });
    let ((server, mut page), _) = select_ok(attempts).await?;
    loop {
        for object in list_at(&page, &["items"]) {
            part.append(format!("{}\n", summarize(object, fields)))?;
        }
        let token = str_at(&page, &["metadata", "continue"]);
        if token.is_empty() {
            return Ok(());
        }
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("limit", PAGE_SIZE), ("continue", token)])
            .finish();
        page = server.get(&format!("/api/v1/{resource}?{query}")).await?;
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::client::ClientTls;

    use super::*;

    #[tokio::test]
    async fn failed_discovery_is_reported() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}", silent.local_addr().unwrap());
        let tls = ClientTls {
            ca_pem: Vec::new(),
            identity: None,
        };
        let client = KubeClient::for_servers(vec![url], &tls).unwrap();
        let parts = Box::pin(collect_other_servers(&client, Instant::now())).await;
        assert_eq!(parts.len(), 1);
        let error = parts[0].error.as_ref().unwrap();
        assert_eq!(error.to_string(), "cannot discover the other servers");
    }
}
