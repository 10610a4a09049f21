//! The endpoints of the `kubernetes` Service.

use kontiki_mvcc::LocalKv;
use serde_json::json;

use crate::common::{Pki, Server, config};
use crate::helpers::eventually;

const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";

#[tokio::test]
async fn single_server_reverts_a_change_of_its_endpoints() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    // A single server is not probed, so nothing connects to this address.
    config.advertise = vec![([192, 0, 2, 1], 6_443).into()];
    let server = Server::start_with(pki, kv, config).await;
    let (_, mut endpoints) = server.get(ENDPOINTS).await;
    let published = endpoints["subsets"].clone();
    assert_eq!(published[0]["addresses"], json!([{"ip": "192.0.2.1"}]));

    endpoints["subsets"][0]["addresses"][0]["ip"] = json!("192.0.2.2");
    assert_eq!(server.put(ENDPOINTS, &endpoints).await.0, 200);
    eventually("the address is restored", async || {
        server.get(ENDPOINTS).await.1["subsets"] == published
    })
    .await;
}
