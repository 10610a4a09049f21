//! The `Survey` RPC, which streams the metadata of all objects and then their changes.

use kontiki_base::Revision;
use kontiki_base::kv::{Kv as _, Op, PutReq, Txn};
use kontiki_mvcc::{Command, LocalKv};
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::json;
use kontiki_wait::eventually;
use tonic::Code;

use crate::common::{EtcdLikeKv, Pki, Server, config};

/// Reads the stream until it reaches `revision`, and returns the kinds and objects received.
async fn read_until(
    stream: &mut tonic::Streaming<api::SurveyResponse>,
    revision: Revision,
) -> (Vec<String>, Vec<api::ObjectMetadata>) {
    let mut kinds = Vec::new();
    let mut objects = Vec::new();
    loop {
        let message = stream.message().await.unwrap().unwrap();
        kinds.extend(
            message
                .kinds
                .into_iter()
                .map(|k| format!("{} {}", k.kind, k.group)),
        );
        objects.extend(message.objects);
        if message.revision >= revision.get() {
            return (kinds, objects);
        }
    }
}

fn names(objects: &[api::ObjectMetadata]) -> Vec<String> {
    objects
        .iter()
        .map(|o| format!("{}{}/{}", if o.gone { "-" } else { "" }, o.resource, o.name))
        .collect()
}

#[tokio::test]
async fn survey_streams_every_object_once_and_then_its_changes() {
    let server = Server::start().await;
    const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
    for i in 0..700 {
        server
            .post(
                CONFIG_MAPS,
                &json!({"metadata": {"name": format!("m{i:03}")}}),
            )
            .await;
    }
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let request = |after| api::SurveyRequest {
        after_revision: after,
        without: vec!["namespaces".into()],
    };
    let mut stream = client.survey(request(0)).await.unwrap().into_inner();
    let start = server.kv.revisions().revision;
    let (kinds, objects) = read_until(&mut stream, start).await;
    assert!(kinds.contains(&"Pod ".into()) && kinds.contains(&"Deployment apps".into()));
    assert_eq!(
        names(&objects)
            .iter()
            .filter(|n| n.starts_with("configmaps/m"))
            .count(),
        700
    );
    assert!(
        objects.iter().all(|o| o.resource != "namespaces"),
        "namespaces are excluded by the request"
    );

    // Create a CRD and a custom resource, then delete the custom resource and a ConfigMap.
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "schema": { "openAPIV3Schema": { "type": "object" } },
    });
    let spec = json!({
        "group": "ex.com",
        "scope": "Cluster",
        "names": { "plural": "foos", "kind": "Foo" },
        "versions": [version],
    });
    server
        .post(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            &json!({"metadata": {"name": "foos.ex.com"}, "spec": spec}),
        )
        .await;
    let owner = json!([{
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "name": "m000",
        "uid": "u",
        "blockOwnerDeletion": true,
    }]);
    let foo = json!({
        "apiVersion": "ex.com/v1",
        "kind": "Foo",
        "metadata": { "name": "f", "ownerReferences": owner, "finalizers": ["ex.com/x"] },
    });
    eventually("the CRD is served", async || {
        server.post("/apis/ex.com/v1/foos", &foo).await.0 == 201
    })
    .await;
    server.delete("/apis/ex.com/v1/foos/f", &json!({})).await;
    server
        .delete(&format!("{CONFIG_MAPS}/m000"), &json!({}))
        .await;
    server.activity.wait_until_idle().await;
    let (kinds, objects) = read_until(&mut stream, server.kv.revisions().revision).await;
    assert!(kinds.contains(&"Foo ex.com".into()));
    let foos: Vec<_> = objects.iter().filter(|o| o.resource == "foos").collect();
    assert_eq!(
        foos.iter().map(|o| o.deleting).collect::<Vec<_>>(),
        [false, true]
    );
    assert_eq!(
        (foos[0].group.as_str(), foos[0].finalizers.as_slice()),
        ("ex.com", ["ex.com/x".to_owned()].as_slice())
    );
    assert_eq!(
        (
            foos[0].owners[0].uid.as_str(),
            foos[0].owners[0].controller,
            foos[0].owners[0].block_owner_deletion
        ),
        ("u", None, Some(true))
    );
    assert!(names(&objects).contains(&"-configmaps/m000".into()));

    // A resumed survey replays the same changes and sends the kinds again.
    let mut stream = client
        .survey(request(start.get()))
        .await
        .unwrap()
        .into_inner();
    let (kinds, replayed) = read_until(&mut stream, server.kv.revisions().revision).await;
    assert_eq!(replayed, objects);
    assert!(kinds.contains(&"Foo ex.com".into()));
}

#[tokio::test]
async fn survey_requires_permission_to_watch_everything() {
    let server = Server::start().await;
    let mut client = ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue("system:node:n1", &["system:nodes"])))
            .await,
    );
    assert_eq!(
        client
            .survey(api::SurveyRequest::default())
            .await
            .unwrap_err()
            .code(),
        Code::PermissionDenied
    );
}

#[tokio::test]
async fn survey_reads_large_objects_in_small_batches() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    for i in 0..400 {
        let object = json!({
            "metadata": { "name": format!("m{i:03}"), "namespace": "default", "uid": "u" },
            "data": { "k": "x".repeat(100_000) },
        });
        let key = format!("/registry/configmaps/default/m{i:03}");
        let put = PutReq {
            key: key.into(),
            value: object.to_string().into(),
            ..PutReq::default()
        };
        kv.apply(&Command::Put(put)).unwrap().reply.unwrap();
    }
    let etcd = EtcdLikeKv::new(&kv);
    let mut config = config(&pki, &kv);
    config.kv = std::sync::Arc::new(etcd.clone());
    let server = Server::start_with(pki, kv, config).await;
    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let mut stream = client
        .survey(api::SurveyRequest::default())
        .await
        .unwrap()
        .into_inner();
    let (_, objects) = read_until(&mut stream, server.kv.revisions().revision).await;
    assert_eq!(
        names(&objects)
            .iter()
            .filter(|n| n.starts_with("configmaps/m"))
            .count(),
        400
    );
    let max_bytes = etcd
        .max_range_bytes
        .load(std::sync::atomic::Ordering::Relaxed);
    assert!(
        max_bytes < 16 << 20,
        "read {max_bytes} bytes in one range request"
    );
    // Counting the remaining keys for each page would take quadratic time.
    let no_match = "/api/v1/configmaps?labelSelector=absent";
    for path in [no_match.to_owned(), format!("{no_match}&limit=1")] {
        assert_eq!(server.get(&path).await.0, 200);
    }
    let counted = etcd.counted_keys.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!(counted, 0);
}

#[tokio::test]
async fn large_revision_arrives_in_messages_that_a_default_client_accepts() {
    let server = Server::start().await;
    let object = json!({"metadata": {"uid": "u", "finalizers": vec!["x".repeat(100); 8_000]}});
    let put = |number| {
        Op::Put(PutReq {
            key: format!("/registry/configmaps/default/m{number}").into(),
            value: object.to_string().into(),
            ..PutReq::default()
        })
    };
    let txn = Txn {
        success: (0..8).map(put).collect(),
        ..Txn::default()
    };
    let request = api::SurveyRequest {
        after_revision: server.kv.revisions().revision.get(),
        without: Vec::new(),
    };
    let written = server.kv.txn(txn, None).await.unwrap().revision;

    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let mut stream = client.survey(request).await.unwrap().into_inner();
    let (_, objects) = read_until(&mut stream, written).await;
    assert_eq!(objects.iter().filter(|object| object.uid == "u").count(), 8);
}
