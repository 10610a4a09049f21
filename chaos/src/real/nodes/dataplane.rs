//! Records the endpoints that a node's nftables rules have for each Service, and the addresses that
//! its DNS server returns for the Service's name.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::object::ObjectKey;
use kontiki_client::Client;
use kontiki_client::api::{Scope, key_of};
use kontiki_control::Kind;
use kontiki_local::host::{netns, tool};
use serde_json::Value;
use tokio::task::block_in_place;

use super::{NodeRecorder, dns};
use crate::check::kube::{array_at, str_at};
use crate::history::Record;
use crate::sim::kube::dataplane::{Tables, diff_tables};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// The map from a Service's address, protocol, port and slot to an endpoint's address and port.
const ENDPOINTS_MAP: &str = "ip kontiki-services endpoints";

/// The endpoint addresses of each Service address.
type Routes = BTreeMap<String, Vec<String>>;

pub(super) async fn observe(netns: String, api: Client, recorder: NodeRecorder) -> Result<()> {
    let run = &recorder.run;
    // The last address of each Service. Clients keep using it after the Service is deleted.
    let mut services = BTreeMap::new();
    let mut recorded = Tables::new();
    loop {
        run.env.sleep(POLL_INTERVAL).await;
        let routes = block_in_place(|| read_routes(&netns))?;
        // This list comes after the rules, so that the history has every revision that they reflect.
        // It fails only under a fault, during which the routes are not judged.
        let list = tokio::time::timeout(LIST_TIMEOUT, list_services(&api, &mut services));
        let Ok(Ok(revision)) = list.await else {
            continue;
        };
        let at = run.now();
        let read = || Ok(read_tables(&services, &routes));
        let tables = block_in_place(|| netns::run_in(&netns, read))?;
        if tables != recorded {
            run.recorder.record(Record::Applied { at, revision });
        }
        for activity in diff_tables(&recorded, &tables) {
            recorder.record(at, activity);
        }
        recorded = tables;
    }
}

/// Updates the addresses of the Services, and returns the revision of the list.
async fn list_services(api: &Client, addresses: &mut BTreeMap<ObjectKey, String>) -> Result<i64> {
    let (revision, services) = api.list(Kind::Service, &Scope::default()).await?;
    for service in services {
        let service: Value = service.parse()?;
        let address = str_at(&service, "/spec/clusterIP");
        addresses.insert(key_of(&service), address.to_owned());
    }
    Ok(revision.get())
}

/// Must be called in the node's network namespace.
fn read_tables(services: &BTreeMap<ObjectKey, String>, routes: &Routes) -> Tables {
    let row = |(key, address): (&ObjectKey, &String)| {
        let endpoints = routes.get(address).cloned().unwrap_or_default();
        let name = format!("{}.{}.svc.cluster.local.", key.name, key.namespace);
        // For a client, a server that does not answer resolves nothing.
        let addresses = dns::resolve(&name).unwrap_or_default();
        (key.clone(), [endpoints, addresses])
    };
    services.iter().map(row).collect()
}

fn read_routes(netns: &str) -> Result<Routes> {
    let list = || {
        Ok(tool::run_line(&format!(
            "nft --json list map {ENDPOINTS_MAP}"
        )))
    };
    match netns::run_in(netns, list)? {
        Ok(json) => parse_routes(&json),
        // The agent has not created the table yet.
        Err(error) if error.to_string().contains("No such file") => Ok(Routes::new()),
        Err(error) => Err(error.into()),
    }
}

fn parse_routes(json: &str) -> Result<Routes> {
    let listing: Value = serde_json::from_str(json).context("nft printed invalid JSON")?;
    let mut routes = Routes::new();
    let objects = array_at(&listing, "/nftables").iter();
    for element in objects.flat_map(|object| array_at(object, "/map/elem")) {
        let address = |side: usize| {
            let first = element[side]["concat"][0].as_str().map(str::to_owned);
            first.with_context(|| format!("unexpected element in {ENDPOINTS_MAP}: {element}"))
        };
        routes.entry(address(0)?).or_default().push(address(1)?);
    }
    routes.values_mut().for_each(|endpoints| endpoints.sort());
    Ok(routes)
}
