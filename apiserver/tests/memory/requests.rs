//! Stores large objects, and builds the requests of every route and method for them.

use std::collections::BTreeMap;
use std::io::Write as _;

use kontiki_base::env::Env as _;
use kontiki_base::limits;
use kontiki_proto::env::SystemEnv;
use kontiki_registry::patch::merge;
use kontiki_registry::protobuf;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::{Value, json};
use kontiki_typed::service::{Method, Service, Services, Verb};

use crate::client::{Client, Request};
use crate::common::rv;
use crate::grpc_operation::{Operation, collection_path, transaction};
use crate::messages::{self, long_mask, long_selector};
use crate::samples::{Samples, distinct_methods, namespace_of, sample_key};
use crate::shapes::Shape;

/// The stored objects of each kind.
const NAMES: [&str; 3] = ["sample", "second", "third"];

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

pub(crate) struct Catalog {
    shape: Shape,
    services: Services,
    samples: Samples,
    /// For each kind, the objects as they were stored, without the large part.
    stored: BTreeMap<String, Vec<Value>>,
    /// Before the objects were stored.
    revision: i64,
    time_ms: i64,
}

impl Catalog {
    /// Stores the objects: of the built-in kinds for [`Shape::Labels`], and else of a CRD.
    pub(crate) async fn store(admin: &Client, shape: Shape, divisor: usize) -> Self {
        let mut samples = Samples::load();
        let mut services = Services::new(&Registry::builtin());
        if shape != Shape::Labels {
            let custom = shape.resource_type();
            admin
                .create(
                    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
                    &shape.crd(),
                )
                .await
                .unwrap();
            admin.wait_until_readable(&collection_path(&custom)).await;
            let sample = json!({"object": {"spec": {"replicas": 1}}, "subresources": {"status": {"status": {"replicas": 1}}}});
            samples.0.insert(
                sample_key(&custom),
                kontiki_tree::from_value(sample).unwrap(),
            );
            let mut registry = Registry::builtin();
            registry.add(custom).unwrap();
            services = Services::new(&registry);
        }
        admin.wait_until_readable("/history?limit=1").await;
        let revision = rv(&admin
            .call(&Request::get("/api/v1/namespaces?labelSelector=none"))
            .await
            .unwrap());
        let time_ms = SystemEnv::new().now_wall().0;
        let mut catalog = Self {
            shape,
            services,
            samples,
            stored: BTreeMap::new(),
            revision,
            time_ms,
        };
        let types = catalog
            .methods()
            .into_iter()
            .map(|(s, _)| (s.resource_type.kind.clone(), s.resource_type.clone()));
        for (kind, resource_type) in BTreeMap::from_iter(types) {
            let objects = catalog.store_kind(admin, &resource_type, divisor).await;
            catalog.stored.insert(kind, objects);
        }
        catalog
    }

    fn methods(&self) -> Vec<(&Service, &Method)> {
        match self
            .services
            .iter()
            .find(|s| s.resource_type.custom_schema.is_some())
        {
            Some(custom) => custom
                .methods
                .iter()
                .map(|method| (&**custom, method))
                .collect(),
            None => distinct_methods(&self.services),
        }
    }

    async fn store_kind(
        &self,
        admin: &Client,
        resource_type: &ResourceType,
        divisor: usize,
    ) -> Vec<Value> {
        let sample = self.samples.sample_object(resource_type);
        if !resource_type.is_stored() {
            return vec![sample];
        }
        let mut large = merge(&sample, &self.shape.patch(divisor)).unwrap();
        let mut objects = Vec::new();
        for name in NAMES {
            large["metadata"]["name"] = json!(name);
            let stored = admin
                .create(&collection_path(resource_type), &large)
                .await
                .unwrap();
            let mut small = merge(
                &stored,
                &json!({"metadata": {"labels": null, "managedFields": null}}),
            )
            .unwrap();
            kontiki_registry::json::remove_at(&mut small, &["spec", "content"]);
            objects.push(small);
        }
        objects
    }

    /// Returns the requests, with bodies of the maximum size divided by `divisor`. Only the last two
    /// change anything.
    pub(crate) fn requests(&self, divisor: usize) -> Vec<Request> {
        let large = self.shape.patch(divisor);
        let mut requests = Vec::new();
        for (service, method) in self.methods() {
            let stored = &self.stored[&service.resource_type.kind];
            let operation = |live, large| self.operation(service, method, live, large);
            let mut own = variants(&operation(&stored[0], Some(&large)));
            let large = (method.name == "Create").then_some(&large);
            let entries = stored
                .iter()
                .filter_map(|live| operation(live, large).entry());
            let entries = Vec::from_iter(entries);
            if !entries.is_empty() && method.verb != Verb::Get {
                own.push(Request::grpc(transaction(entries)));
            }
            let note = format!("{} {}", service.resource_type.kind, method.name);
            requests.extend(own.into_iter().map(|request| request.noted(&note)));
        }
        let is_stored = |(service, _): &(&Service, _)| service.resource_type.is_stored();
        let (service, _) = self.methods().into_iter().find(is_stored).unwrap();
        let custom = service.resource_type.custom_schema.is_some();
        let mut other = if custom {
            messages::all(&service.resource_type, self.revision, self.time_ms, divisor)
        } else {
            let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
            messages::all(&pods, self.revision, self.time_ms, divisor)
        };
        other.extend(self.long_transactions(service));
        other.extend(self.special_requests(&service.resource_type, divisor));
        requests.extend(
            other
                .into_iter()
                .map(|request| request.noted(&format!("{:?}", self.shape))),
        );
        requests
    }

    fn operation<'a>(
        &self,
        service: &'a Service,
        method: &'a Method,
        live: &'a Value,
        large: Option<&Value>,
    ) -> Operation<'a> {
        let resource_type = &service.resource_type;
        let mut name = live["metadata"]["name"].as_str().unwrap_or_default();
        let mut body = self.samples.request_body(resource_type, method, name, live);
        if method.name == "Create" && resource_type.is_stored() {
            body["metadata"] = json!({"generateName": "new-"});
            name = "";
        } else if method.verb == Verb::Apply {
            body["metadata"]["name"] = json!(name);
        } else if matches!(
            method.verb,
            Verb::List | Verb::Watch | Verb::DeleteCollection
        ) {
            name = "";
        }
        let is_own_kind = method.kind == resource_type.gvk() && resource_type.is_stored();
        if let Some(large) = large.filter(|_| !body.is_null() && is_own_kind) {
            body = merge(&body, large).unwrap();
        }
        let namespace = namespace_of(resource_type);
        Operation {
            service,
            method,
            namespace,
            name,
            body,
            manager: "other",
            revision: 0,
            dry_run: true,
        }
    }

    /// Returns transactions with as many entries as there can be.
    fn long_transactions(&self, service: &Service) -> [Request; 2] {
        let live = &self.stored[&service.resource_type.kind][0];
        let entry = |name: &str| {
            let method = service
                .methods
                .iter()
                .find(|method| method.name == name)
                .unwrap();
            self.operation(service, method, live, None).entry().unwrap()
        };
        ["Get", "Create"].map(|name| {
            let mut entries = vec![entry(name); limits::MAX_TRANSACT_OBJECTS - 1];
            entries.push(entry("Delete"));
            // Two generated names can be the same.
            Request {
                may_fail: name == "Create",
                ..Request::grpc(transaction(entries)).noted(&format!("499 x {name}"))
            }
        })
    }

    /// Returns what the plain form of a verb does not reach.
    fn special_requests(&self, resource_type: &ResourceType, divisor: usize) -> Vec<Request> {
        let collection = collection_path(resource_type);
        let object = format!("{collection}/third?fieldManager=m");
        let stored_at = rv(&self.stored[&resource_type.kind][2]);
        let selector = long_selector(12_000).replace(' ', "+");
        let field = if resource_type.custom_schema.is_some() {
            "spec.replicas"
        } else {
            "metadata.name"
        };
        let queries = [
            format!("labelSelector={selector}&watch=true"),
            format!("fieldSelector={field}!=2"),
            format!("resourceVersion={stored_at}&resourceVersionMatch=Exact"),
            format!("resourceVersion={}&watch=true", self.revision),
            format!(
                "historyAt={}",
                jiff::Timestamp::from_millisecond(self.time_ms).unwrap()
            ),
            "history=true".to_owned(),
        ];
        let mut requests =
            Vec::from_iter(queries.map(|query| Request::get(&format!("{collection}?{query}"))));
        let doublings = (limits::MAX_BODY_OBJECTS / 2 / divisor).ilog2();
        let copy = json!({"op": "copy", "from": "/spec/content", "path": "/spec/content/-"});
        let mut patch =
            vec![json!({"op": "add", "path": "/spec", "value": {"content": [{"a": 0}]}})];
        patch.extend((0..doublings).map(|_| copy.clone()));
        let aliases =
            String::from_iter((0..doublings).map(|n| format!(", &a{} [*a{n}, *a{n}]", n + 1)));
        let yaml = format!(
            "apiVersion: {}\nkind: {}\nspec: {{content: [&a0 {{a: 0}}{aliases}]}}",
            resource_type.api_version(),
            resource_type.kind
        );
        let dry_run = format!("{object}&dryRun=All");
        requests.extend([
            Request::rest(
                "PATCH",
                &dry_run,
                "application/json-patch+json",
                json!(patch).to_string(),
            )
            .noted("copies"),
            Request::rest("PATCH", &dry_run, "application/apply-patch+yaml", yaml)
                .noted("aliases")
                .may_fail(),
        ]);
        requests.extend(["a", "b"].map(|value| {
            let patch = json!({"metadata": {"annotations": {"a": value}}});
            Request::rest(
                "PATCH",
                &object,
                "application/merge-patch+json",
                patch.to_string(),
            )
        }));
        requests
    }
}

/// Returns an operation for each front end, in each encoding.
fn variants(operation: &Operation<'_>) -> Vec<Request> {
    let (method, path, content_type) = operation.rest();
    let body = &operation.body;
    let json = Some(body)
        .filter(|body| !body.is_null())
        .map(Value::to_string);
    let rest = Request::rest(method, &path, content_type, json.unwrap_or_default());
    let untyped = Request::grpc(operation.untyped());
    let mut requests = vec![
        rest.clone(),
        untyped.clone(),
        Request::grpc(operation.typed()),
    ];
    let resource_type = &operation.service.resource_type;
    if !operation.method.subresource.is_empty() || !resource_type.is_stored() {
        return requests;
    }
    let is_built_in = resource_type.custom_schema.is_none();
    let with_body = |content_type, body: Vec<u8>| {
        Request::rest(method, &path, content_type, body).noted(content_type)
    };
    // In flow style, which is the shortest.
    let yaml = || format!("---\n{body}").into_bytes();
    match operation.method.verb {
        verb @ (Verb::Get | Verb::List | Verb::Watch) => {
            requests.push(
                Request::get(&format!("{path}&includeObject=Object&pretty=true"))
                    .with("accept", TABLE),
            );
            requests.extend((verb != Verb::Watch).then(|| rest.with("accept", "application/yaml")));
            requests.extend(is_built_in.then(|| rest.with("accept", PROTOBUF)));
            requests.push(rest.with("accept-encoding", "gzip"));
            requests.push(
                untyped.with(
                    "kontiki-fields",
                    if is_built_in {
                        "metadata.labels".into()
                    } else {
                        long_mask()
                    }
                    .as_str(),
                ),
            );
            requests.push(compressed(&untyped));
        }
        Verb::Create => {
            requests.push(with_body("application/yaml", yaml()).with("accept", "application/yaml"));
            requests.extend(
                protobuf::encode(&resource_type.gvk(), body).map(|body| with_body(PROTOBUF, body)),
            );
            requests.push(compressed(&untyped));
        }
        Verb::Apply => requests.push(with_body(content_type, yaml())),
        Verb::Patch if is_built_in => requests.push(with_body(
            "application/strategic-merge-patch+json",
            rest.body.into(),
        )),
        _ => {}
    }
    requests
}

fn compressed(call: &Request) -> Request {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&call.body[5..]).unwrap();
    let mut request = Request::grpc((call.path.clone(), encoder.finish().unwrap()));
    request.body = [&[1], &request.body[1..]].concat().into();
    request.with("grpc-encoding", "gzip")
}

/// Returns the requests that concern no object: the paths that the server lists, and the standard
/// gRPC services.
pub(crate) async fn without_objects(admin: &Client) -> Vec<Request> {
    let listed = admin.call(&Request::get("/")).await.unwrap();
    let listed = listed["paths"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(Value::as_str);
    let paths = listed.chain(["/history", "/openapi/v3/api/v1"]);
    let mut requests = Vec::from_iter(paths.map(|path| {
        Request::get(path)
            .with("accept-encoding", "gzip")
            .may_fail()
    }));
    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    requests.push(Request::get("/apis").with("accept", aggregated));
    requests.push(Request::get("/openapi/v2").with(
        "accept",
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    ));
    for subresource in [
        "log",
        "exec?command=a&stdout=1",
        "attach?stdout=1",
        "portforward",
        "proxy/",
    ] {
        requests.push(
            Request::get(&format!(
                "/api/v1/namespaces/default/pods/sample/{subresource}"
            ))
            .may_fail(),
        );
    }
    let name = prost::Message::encode_to_vec(&"x".repeat(4_000_000));
    for method in ["Check", "Watch"] {
        requests.push(
            Request::grpc((format!("/grpc.health.v1.Health/{method}"), name.clone())).may_fail(),
        );
    }
    requests.push(messages::reflection());
    requests
}
