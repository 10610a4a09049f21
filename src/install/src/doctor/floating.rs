//! Checks that a server can hold the floating address, and that no other machine has it.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use kontiki_node::host::announce::Claim;
use kontiki_node::host::floating::{FloatingError, Interface};
use kontiki_node::host::netlink::Netlink;

use super::report::{Check, Finding};
use kontiki_cluster::client::machines::FailoverClient;
use kontiki_cluster::host::address::is_local;
use kontiki_cluster::host::files::read_text;
use kontiki_cluster::host::paths::PKI_DIR;
use kontiki_cluster::pki::ca_pin::CaPin;
use kontiki_cluster::pki::leaf::LeafCert;

/// A holder that is up answers within this time.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
const IN_USE_REMEDY: &str =
    "choose an address that no machine has, and that DHCP does not hand out";

/// Checks the floating address with the API's port. `cluster` identifies the servers that may have
/// it, and is `None` for a new or restored cluster.
pub(crate) async fn check(api: SocketAddr, cluster: Option<CaPin>) -> Finding {
    let address = api.ip();
    let mut interface = String::new();
    let probe = async {
        let found = Interface::find(&Netlink::connect()?, address, None).await?;
        interface.clone_from(&found.name);
        Ok(found.find_owners(address).await?)
    };
    let result: Result<_, FloatingError> = probe.await;
    let fine = |state| {
        Check::Floating.ok(format!(
            "{address} is in the subnet of {interface}, and {state}"
        ))
    };
    let error = match result {
        Ok(mut others) => {
            // A host gets no answer to a probe for an address that it has itself.
            let owners = others.len() + usize::from(is_local(address));
            if owners == 1 && is_served_by(api, cluster).await {
                return fine("a server of this cluster holds it");
            }
            if owners > 1 {
                let macs = Vec::from_iter(others.iter().map(Claim::sender)).join(", ");
                let message = format!("{owners} machines have {address}; answers came from {macs}");
                return Check::Floating.problem(message, IN_USE_REMEDY);
            }
            match others.pop() {
                Some(claim) => FloatingError::InUse(claim),
                None => return fine("no other machine has it"),
            }
        }
        Err(error) => error,
    };
    let message = format!("cannot use the floating address {address}: {error}");
    match error {
        FloatingError::Io(_) => Check::Floating.warning(message, "run this check as root"),
        FloatingError::LinkDown(_) => Check::Floating.problem(message, "check the interface"),
        FloatingError::InUse(_) | FloatingError::IsLocal => {
            Check::Floating.problem(message, IN_USE_REMEDY)
        }
        FloatingError::NotOnLink | FloatingError::NotEthernet(_) => Check::Floating.problem(
            message,
            "choose an address in an Ethernet subnet that the servers share, or give this server \
             --floating-address none",
        ),
    }
}

/// Returns the pin of the cluster to which the server with this data directory belongs.
pub(crate) fn saved_pin(data_dir: &Path) -> anyhow::Result<CaPin> {
    CaPin::from_pem(&read_text(&LeafCert::API.ca_file(&data_dir.join(PKI_DIR)))?)
}

async fn is_served_by(api: SocketAddr, cluster: Option<CaPin>) -> bool {
    let client = cluster.map(|pin| FailoverClient::with_pin([format!("https://{api}")], pin));
    let Some(Ok(mut client)) = client else {
        return false;
    };
    let described = tokio::time::timeout(DESCRIBE_TIMEOUT, client.describe()).await;
    matches!(described, Ok(Ok(_)))
}
