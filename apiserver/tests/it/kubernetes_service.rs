//! The endpoints of the `kubernetes` Service.

use kontiki_base::kv::Kv as _;
use kontiki_mvcc::LocalKv;
use kontiki_tree::json;
use kontiki_wait::eventually;

use crate::common::{Pki, Server, config};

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

#[tokio::test]
async fn starting_follower_leaves_the_endpoints_alone() {
    let kv = LocalKv::new();
    let start = async |last_octet: u8| {
        let pki = Pki::new();
        let mut config = config(&pki, &kv);
        config.advertise = vec![([192, 0, 2, last_octet], 6_443).into()];
        Server::start_with(pki, kv.clone(), config).await
    };
    let leader = start(1).await;
    let (_, published) = leader.get(ENDPOINTS).await;

    kv.set_leadership(kv.status().term, false);
    let follower = start(2).await;
    assert_eq!(follower.get(ENDPOINTS).await.1, published);
}
