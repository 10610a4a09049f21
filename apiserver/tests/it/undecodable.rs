//! Stored values that are not valid objects: reads that would miss them fail.

use kontiki_base::kv::{DeleteReq, Kv as _, Op, PutReq, Txn};
use kontiki_base::{KeyRange, Revision};
use kontiki_proto::api::SurveyRequest;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_tree::json;

use crate::common::{Server, rv};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const KEY: &str = "/registry/configmaps/default/a";

async fn write(server: &Server, op: Op) -> Revision {
    let txn = Txn {
        compare: Vec::new(),
        success: vec![op],
        failure: Vec::new(),
    };
    server.kv.txn(txn, None).await.unwrap();
    server.kv.revisions().revision
}

#[tokio::test]
async fn undecodable_object_fails_lists_and_is_not_reported_as_deleted() {
    let server = Server::start().await;
    let mut created = 0;
    for name in ["a", "b"] {
        created = rv(&server
            .post(CONFIG_MAPS, &json!({"metadata": {"name": name}}))
            .await
            .1);
    }
    let resume = format!("{CONFIG_MAPS}?watch=1&resourceVersion={created}");
    let mut watch = server.watch(&resume).await;
    let junk = PutReq {
        key: KEY.into(),
        value: "k8s\0junk".into(),
        ..PutReq::default()
    };
    let broken = write(&server, Op::Put(junk)).await;
    assert_eq!(watch.next().await, None, "the watch ends without an event");

    for query in [
        String::new(),
        format!("resourceVersion={broken}"),
        format!("resourceVersion={broken}&resourceVersionMatch=Exact"),
        "labelSelector=x%3Dy".into(),
        "fieldSelector=metadata.name%3Da".into(),
    ] {
        let (code, status) = server.get(&format!("{CONFIG_MAPS}?{query}")).await;
        assert_eq!(
            (code, &status["reason"]),
            (500, &json!("StorageReadError")),
            "{query}"
        );
        assert_eq!(status["details"]["causes"][0]["field"], KEY);
    }
    let cached_get = format!("{CONFIG_MAPS}/a?resourceVersion={broken}");
    assert_eq!(server.get(&cached_get).await.0, 500);
    let (_, resumed) = server.get(&resume).await;
    assert!(resumed.to_string().contains("Expired"), "{resumed}");
    let (_, initial) = server
        .get(&format!("{CONFIG_MAPS}?watch=1&timeoutSeconds=5"))
        .await;
    assert!(
        initial.to_string().contains("StorageReadError"),
        "{initial}"
    );
    for unaffected in [
        "/api/v1/namespaces/kube-system/configmaps".to_owned(),
        format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Db"),
    ] {
        assert_eq!(server.get(&unaffected).await.0, 200);
    }

    let mut client = ResourcesClient::new(server.grpc_channel(server.admin_identity()).await);
    let mut survey = client
        .survey(SurveyRequest::default())
        .await
        .unwrap()
        .into_inner();
    let mut without_uid = Vec::new();
    loop {
        let message = survey.message().await.unwrap().unwrap();
        let objects = message.objects.into_iter();
        without_uid.extend(objects.filter(|o| o.uid.is_empty()).map(|o| o.name));
        if message.revision > 0 {
            break;
        }
    }
    assert_eq!(without_uid, ["a"]);

    let delete = DeleteReq {
        range: KeyRange::single(KEY),
        prev_kv: false,
    };
    write(&server, Op::Delete(delete)).await;
    let (code, list) = server.get(CONFIG_MAPS).await;
    assert_eq!(
        (code, &list["items"][0]["metadata"]["name"]),
        (200, &json!("b"))
    );
}
