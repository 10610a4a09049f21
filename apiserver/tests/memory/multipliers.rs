//! Small gRPC requests that name a large object many times.

use allocation_counter::AllocationInfo;
use kontiki_proto::api;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::watches_client::WatchesClient;
use kontiki_proto::api::write::Write;
use kontiki_proto::memory::Limits;
use kontiki_tree::{Value, json};
use tonic::transport::Channel;

use crate::common::{Server, rv};

const MIB: u64 = 1 << 20;

struct Fixture {
    server: Server,
    channel: Channel,
    runtime: tokio::runtime::Runtime,
}

impl Fixture {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let server = runtime.block_on(Server::start());
        let channel = runtime.block_on(server.grpc_channel(server.admin_identity()));
        Self {
            server,
            channel,
            runtime,
        }
    }

    fn create(&self, path: &str, object: &Value) -> Value {
        let (code, created) = self.runtime.block_on(self.server.post(path, object));
        assert_eq!(code, 201, "{created}");
        created
    }

    fn measure(&self, work: impl Future<Output = ()>) -> AllocationInfo {
        allocation_counter::measure(|| self.runtime.block_on(work))
    }

    /// Sends a transaction that must fail with this message, and returns its peak memory use.
    fn peak_of_refused(&self, writes: impl Iterator<Item = Write>, message: &str) -> u64 {
        let writes = writes
            .map(|write| api::Write { write: Some(write) })
            .collect();
        self.server
            .handle
            .client_memory()
            .set_limits(Limits::for_process(256 << 20));
        let mut client = ResourcesClient::new(self.channel.clone());
        let call = client.transact(api::TransactRequest {
            writes,
            options: None,
        });
        let allocated = self.measure(async {
            let error = call.await.map(drop).unwrap_err();
            assert!(error.message().contains(message), "{error}");
        });
        allocated.bytes_max
    }
}

fn resource(group: &str, plural: &str) -> Option<api::Resource> {
    Some(api::Resource {
        group: group.into(),
        version: "v1".into(),
        resource: plural.into(),
    })
}

fn ingress_ref(number: usize) -> Option<api::ObjectRef> {
    Some(api::ObjectRef {
        resource: resource("networking.k8s.io", "ingresses"),
        namespace: "default".into(),
        name: number.to_string(),
        subresource: String::new(),
    })
}

#[test]
fn transaction_holds_a_bounded_amount_of_stored_objects() {
    let fixture = Fixture::start();
    // Decoded, each of them takes about 14 MB.
    let spec = json!({"rules": [{"host": "a"}], "tls": vec![json!({"secretName": "a"}); 20_000]});
    for number in 0..6 {
        let ingress = json!({"metadata": {"name": number.to_string()}, "spec": spec});
        fixture.create(
            "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
            &ingress,
        );
    }
    let delete = |number| {
        Write::Delete(api::DeleteRequest {
            r#ref: ingress_ref(number),
            ..Default::default()
        })
    };

    let repeated = fixture.peak_of_refused([0; 10].into_iter().map(delete), "two writes");
    assert!(repeated < 64 * MIB, "{repeated}");
    let distinct = fixture.peak_of_refused((0..6).map(delete), "split it");
    assert!(distinct < 128 * MIB, "{distinct}");
}

#[test]
fn transaction_holds_a_bounded_amount_of_submitted_objects() {
    let fixture = Fixture::start();
    let list = |item| [item; 100].join(", ");
    let yaml = format!(
        "apiVersion: networking.k8s.io/v1\nkind: Ingress\nspec: {{tls: [&a [{}], {}]}}",
        list("{a: b}"),
        list("*a")
    );
    let apply = |number| {
        Write::Apply(api::ApplyRequest {
            r#ref: ingress_ref(number),
            object: Some(api::Object {
                raw: yaml.clone().into(),
                ..Default::default()
            }),
            field_manager: "m".into(),
            ..Default::default()
        })
    };

    let peak = fixture.peak_of_refused((0..50).map(apply), "split it");
    assert!(peak < 128 * MIB, "{peak}");
}

#[test]
fn watch_of_several_selections_encodes_only_what_the_client_can_receive() {
    let fixture = Fixture::start();
    let object = json!({"metadata": {"name": "a"}, "data": {"k": "v".repeat(1_000_000)}});
    let created = fixture.create("/api/v1/namespaces/default/configmaps", &object);
    let selection = |number| api::Selection {
        resource: resource("", "configmaps"),
        fields: vec![format!("data,metadata.labels.l{number}")],
        ..Default::default()
    };
    let mut client = WatchesClient::new(fixture.channel.clone());
    let request = api::WatchSelectionsRequest {
        selections: (0..64).map(selection).collect(),
        after_revision: rv(&created),
        ..Default::default()
    };
    let opening = client.watch(request);
    let mut watch = fixture.runtime.block_on(opening).unwrap().into_inner();

    let allocated = fixture.measure(async {
        let patch = json!({"data": {"other": "v"}});
        fixture
            .server
            .merge_patch("/api/v1/namespaces/default/configmaps/a", &patch)
            .await;
        watch.message().await.unwrap().unwrap();
    });
    assert!(allocated.bytes_max < 40 * MIB, "{allocated:?}");
}

#[test]
fn defaults_of_a_custom_resource_are_reserved_before_they_are_applied() {
    let fixture = Fixture::start();
    let nest = |inner, _| json!({"type": "object", "default": {}, "properties": {"a": inner}});
    let items = (0..30).fold(json!({"type": "string"}), nest);
    let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": items}}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    let crd = json!({
        "metadata": {"name": "trees.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": {"plural": "trees", "kind": "Tree"},
            "versions": [version],
        },
    });
    fixture.create(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        &crd,
    );
    let memory = fixture.server.handle.client_memory();
    memory.set_limits(Limits::for_process(256 << 20));
    let tree = json!({
        "apiVersion": "example.com/v1",
        "kind": "Tree",
        "metadata": {"name": "a"},
        "l": vec![json!({}); 5_000],
    });
    let allocated = fixture.measure(async {
        let (code, status) = fixture
            .server
            .post("/apis/example.com/v1/trees", &tree)
            .await;
        assert_eq!(code, 413, "{status}");
    });
    assert!(allocated.bytes_max < 16 * MIB, "{}", allocated.bytes_max);
}
