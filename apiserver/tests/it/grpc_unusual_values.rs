//! Whatever is stored of a built-in kind can be listed and watched with types. An object that has no
//! typed form says so, and leaves the others alone.

use kontiki_registry::decode::{FieldValidation, decode};
use kontiki_registry::resource_table::Registry;
use kontiki_tree::{Value, json};
use kontiki_typed::codec::Presence;
use kontiki_typed::partial::check_is_complete;
use kontiki_typed::service::{Services, Verb};

use crate::common::Server;
use crate::samples::Samples;
use crate::typed_client::TypedClient;

fn unusual_values() -> Vec<Value> {
    let values = json!([
        null, true, -1, 3_000_000_000_u64, u64::MAX, 1.5, 1e19, "", "?", "1e999", "9999-12-31T23:59:59-23:00",
        [], [null], [[1]], {}, {"a": null}, {"a": {"b": 1}},
    ]);
    kontiki_tree::from_value(values).unwrap()
}

/// Returns the JSON pointers of all values below `value`.
fn pointers(value: &Value, at: &str) -> Vec<String> {
    let children: Vec<_> = match value {
        Value::Object(map) => map
            .iter()
            .map(|(key, child)| (key.replace('/', "~1"), child))
            .collect(),
        Value::Array(items) => items
            .iter()
            .take(1)
            .map(|item| ("0".to_owned(), item))
            .collect(),
        _ => Vec::new(),
    };
    let with_descendants = |(key, child)| {
        let at = format!("{at}/{key}");
        pointers(child, &at).into_iter().chain([at])
    };
    children.into_iter().flat_map(with_descendants).collect()
}

/// REST accepts at most what its decoder does.
#[test]
fn every_value_that_rest_decodes_has_a_typed_form() {
    let samples = Samples::load();
    let services = Services::new(&Registry::builtin());
    let mut accepted = 0;
    let mut problems = Vec::new();
    for service in services
        .iter()
        .filter(|service| service.resource_type.is_stored())
    {
        let resource_type = &service.resource_type;
        let list = service
            .methods
            .iter()
            .find(|method| method.verb == Verb::List)
            .unwrap();
        let codec = service.codec(list).unwrap();
        let mut sample = samples.sample_object(resource_type);
        if let Some(change) = samples.sample(resource_type).subresources.get("status") {
            sample["status"] = change["status"].clone();
        }
        for pointer in pointers(&sample, "") {
            for value in unusual_values() {
                let mut object = sample.clone();
                *object.pointer_mut(&pointer).unwrap() = value.clone();
                let Ok(decoded) = decode(resource_type, object, &[], FieldValidation::Ignore)
                else {
                    continue;
                };
                accepted += 1;
                let message = codec.encode(decoded.object.to_string().as_bytes());
                let typed =
                    message.and_then(|message| codec.decode(message.into(), Presence::Explicit));
                // Only validation looks into the schemas of a CRD, so the marker suffices for those.
                let is_crd = resource_type.kind == "CustomResourceDefinition";
                if let Err(error) = typed.and_then(|typed| {
                    if is_crd {
                        Ok(())
                    } else {
                        check_is_complete(&typed)
                    }
                }) {
                    problems.push(format!(
                        "{} {pointer} = {value}: {error}",
                        resource_type.kind
                    ));
                }
            }
        }
    }
    assert!(accepted > 1_000, "{accepted}");
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[tokio::test]
async fn stored_object_without_a_typed_form_affects_only_its_own_item() {
    let server = Server::start().await;
    for (name, data) in [
        ("a", json!({"k": {"not": "a string"}})),
        ("b", json!({"k": "v"})),
    ] {
        let metadata = json!({"namespace": "odd", "name": name, "uid": name});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        server.put_in_store(&format!("/registry/configmaps/odd/{name}"), &object);
    }
    let client = TypedClient::admin(&server).await;
    let request = json!({"namespace": "odd"});
    let list = client
        .call("core.v1.ConfigMaps/List", request.clone())
        .await
        .unwrap();
    let mut watch = client
        .open("core.v1.ConfigMaps/Watch", request)
        .await
        .unwrap();
    for (index, (name, is_complete)) in [("a", false), ("b", true)].into_iter().enumerate() {
        let item = &list["items"][index];
        assert_eq!(item["metadata"]["name"], name);
        assert_eq!(check_is_complete(item).is_ok(), is_complete, "{item}");
        assert_eq!(watch.message().await.unwrap().unwrap()["object"], *item);
    }
}
