//! Tests of credential providers that take service account tokens.

use super::*;
use crate::CredentialProviderConfig;

fn provider(log: &std::path::Path) -> CredentialProviderConfig {
    let api_version = "credentialprovider.kubelet.k8s.io/v1";
    let response = json!({
        "apiVersion": api_version,
        "kind": "CredentialProviderResponse",
        "cacheKeyType": "Global",
        "auth": {"example.com": {"username": "u", "password": "p"}},
    });
    let attributes = json!({
        "serviceAccountTokenAudience": "registry",
        "cacheType": "ServiceAccount",
        "requireServiceAccount": true,
        "requiredServiceAccountAnnotationKeys": ["role"],
    });
    CredentialProviderConfig {
        program: "/bin/sh".into(),
        args: vec!["-c".into(), format!("cat >> $LOG; echo '{response}'")],
        env: [("LOG".to_owned(), log.display().to_string())].into(),
        match_images: vec!["example.com".into()],
        api_version: api_version.into(),
        default_cache_duration: Duration::from_secs(3_600),
        token_attributes: serde_json::from_value(attributes).unwrap(),
    }
}

#[tokio::test]
async fn image_pulled_with_a_token_belongs_to_its_service_account() {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    let log = fixture.dir.path().join("requests");
    let mut config = fixture.config();
    config.policy.credential_providers = vec![provider(&log)];
    fixture.start_with(config);
    for (name, account, annotation, policy, expected) in [
        ("first", "a", "role", "Always", "Running"),
        ("same-account", "a", "role", "Never", "Running"),
        ("other-account", "b", "role", "Never", "ErrImageNeverPull"),
        ("no-role", "c", "other", "Never", "ErrImageNeverPull"),
    ] {
        let metadata = json!({"uid": account, "annotations": {annotation: "r", "private": "x"}});
        let key = format!("serviceaccounts/d/{account}");
        fixture
            .server
            .state()
            .objects
            .insert(key, json!({"metadata": metadata}));
        let mut spec = single_container_spec("example.com/x:1");
        spec["serviceAccountName"] = account.into();
        spec["containers"][0]["imagePullPolicy"] = policy.into();
        fixture.add_pod(name, spec, json!({}));
        let has_status = |s: &FakeServer| s.state().pods[name].to_string().contains(expected);
        fixture.wait_until(expected, has_status).await;
    }
    let requests = std::fs::read_to_string(log).unwrap();
    assert_eq!(requests.lines().count(), 2, "{requests}");
    for line in requests.lines() {
        let request: Value = serde_json::from_str(line).unwrap();
        assert!(request["serviceAccountToken"].is_string());
        assert_eq!(request["serviceAccountAnnotations"], json!({"role": "r"}));
    }
}
