//! The user that a client certificate stands for.

use http_body_util::BodyExt as _;
use kontiki_tree::Value;
use rcgen::{CertificateParams, DnType};

use crate::common::Server;

#[tokio::test]
async fn subject_can_give_a_uid_that_is_not_empty() {
    let server = Server::start().await;
    for (uid, is_valid) in [("1234", true), ("", false)] {
        let mut params = CertificateParams::default();
        let attribute = DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]);
        params.distinguished_name.push(DnType::CommonName, "jane");
        params.distinguished_name.push(attribute, uid);
        let url = "https://localhost/apis/authentication.k8s.io/v1/selfsubjectreviews";
        let request = http::Request::post(url)
            .header("content-type", "application/json")
            .body("{}".into())
            .unwrap();
        let response = server
            .send_streaming(request, Some(server.pki.sign(&params)))
            .await;
        assert_eq!(response.status().is_success(), is_valid);
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let review: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(
            review["status"]["userInfo"]["uid"].as_str(),
            is_valid.then_some(uid)
        );
    }
}
