//! The gRPC API of a running cluster: streams to real containers, `kontiki apply`, and a server
//! without a quorum.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;
use std::time::Duration;

use kontiki_proto::api::command_response::Event;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::streams_client::StreamsClient;
use kontiki_proto::api::{self};
use kontiki_tests::Cluster;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::{Output, have, run};
use kontiki_wait::until_ok;
use tokio_stream::StreamExt as _;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Status, Streaming};

use crate::containers::CriCluster;
use crate::sdk::process::Frozen;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: a, image: 'kontiki.dev/demo:1', args: [serve, '8080']}]
";

fn channel(cluster: &Cluster) -> Channel {
    let file = |name| std::fs::read(cluster.file("pki").join(name)).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(file("ca.crt")))
        .identity(Identity::from_pem(file("admin.crt"), file("admin.key")));
    let endpoint = Endpoint::from_shared(format!("https://localhost:{}", cluster.server(0)["api"]));
    endpoint.unwrap().tls_config(tls).unwrap().connect_lazy()
}

async fn collect<T>(
    response: Result<tonic::Response<Streaming<T>>, Status>,
) -> Result<Vec<T>, Status> {
    response?.into_inner().collect().await
}

/// Runs the demo program in the pod, and returns its stdout and exit code.
async fn exec(streams: &mut StreamsClient<Channel>, arguments: &str) -> (String, Option<Event>) {
    let start = api::CommandStart {
        namespace: "default".into(),
        pod: "web".into(),
        command: format!("/demo {arguments}")
            .split(' ')
            .map(String::from)
            .collect(),
        ..Default::default()
    };
    let request = api::CommandRequest {
        start: Some(start),
        ..Default::default()
    };
    // The request stream stays open, as that of an interactive client does.
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut events = collect(streams.exec(requests).await).await.unwrap();
    let last = events.pop().unwrap().event;
    let stdout = events
        .into_iter()
        .flat_map(|response| match response.event {
            Some(Event::Stdout(data)) => data.to_vec(),
            _ => Vec::new(),
        });
    (String::from_utf8(stdout.collect()).unwrap(), last)
}

async fn forward(streams: &mut StreamsClient<Channel>, port: u32) -> Result<String, Status> {
    let request = api::PortForwardRequest {
        start: Some(api::PortForwardStart {
            namespace: "default".into(),
            pod: "web".into(),
            port,
        }),
        data: "GET / HTTP/1.0\r\n\r\n".into(),
    };
    let responses = collect(streams.port_forward(tokio_stream::once(request)).await).await?;
    Ok(String::from_utf8(responses.iter().flat_map(|r| r.data.to_vec()).collect()).unwrap())
}

#[test]
fn streams_reach_a_real_container() {
    let Some(cri) = CriCluster::start(1) else {
        return;
    };
    cri.apply(POD);
    cri.kubectl("wait pod/web --for=condition=Ready --timeout=120s");
    cri.wait_for_output("get --raw /apis/metrics.k8s.io/v1beta1/nodes", "usage");
    cri.wait_for_output(
        "get --raw /api/v1/namespaces/default/pods/web:8080/proxy/",
        "web",
    );
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = channel(&cri.0);
        let mut streams = StreamsClient::new(channel.clone());
        assert_eq!(
            exec(&mut streams, "exit 3").await.1,
            Some(Event::ExitCode(3))
        );
        let (page, exit) = exec(&mut streams, "get http://127.0.0.1:8080/").await;
        assert!(
            page.contains("web") && exit == Some(Event::ExitCode(0)),
            "{page}"
        );

        let page = forward(&mut streams, 8080).await.unwrap();
        assert!(
            page.starts_with("HTTP/1.") && page.contains("web"),
            "{page}"
        );
        let refused = forward(&mut streams, 9).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");

        let log = api::LogRequest {
            namespace: "default".into(),
            pod: "web".into(),
            ..Default::default()
        };
        let log = collect(streams.log(log).await).await.unwrap();
        let log = String::from_utf8(log.iter().flat_map(|r| r.data.to_vec()).collect()).unwrap();
        assert!(
            !log.is_empty() && cri.kubectl("logs web").starts_with(log.trim()),
            "{log}"
        );

        let resource = |group: &str, plural: &str| api::Resource {
            group: group.into(),
            version: String::new(),
            resource: plural.into(),
        };
        let proxy = api::ProxyRequest {
            r#ref: Some(api::ObjectRef {
                resource: Some(resource("", "pods")),
                namespace: "default".into(),
                name: "web:8080".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        assert_eq!(
            collect(streams.proxy(proxy).await).await.unwrap()[0].status,
            200
        );

        let metrics = api::ListRequest {
            resource: Some(resource("metrics.k8s.io", "nodes")),
            ..Default::default()
        };
        let metrics = collect(ResourcesClient::new(channel).list(metrics).await)
            .await
            .unwrap();
        assert_eq!(metrics[1].items[0].kind, "NodeMetrics");
    });
}

fn apply(cluster: &Cluster, manifests: &str) -> Output {
    let file = cluster.file("application.yaml");
    std::fs::write(&file, manifests).unwrap();
    let mut command = Command::new(kontiki_binary());
    command.args(["apply", "-n", "shop", "-f"]).arg(file);
    run(
        command.env("KUBECONFIG", cluster.file("kubeconfig")),
        Duration::from_secs(60),
    )
}

#[test]
fn atomic_apply_installs_everything_or_nothing() {
    let Some(cluster) = have("kubectl").then(|| Cluster::start(1, 0)) else {
        return;
    };
    let application = format!(
        "{POD}---\n{{apiVersion: v1, kind: Namespace, metadata: {{name: shop, labels: {{a: b}}}}}}\n"
    );
    let invalid =
        format!("{application}---\n{{apiVersion: v1, kind: Service, metadata: {{name: s}}}}");
    let output = apply(&cluster, &invalid);
    assert!(
        !output.success && output.stderr.contains("nothing was applied"),
        "{output:?}"
    );
    assert!(!cluster.kubectl(&["get", "namespace", "shop"]).success);

    let output = apply(&cluster, &application).expect_ok();
    assert_eq!(output, "Namespace shop applied\nPod web applied\n");
    cluster
        .kubectl(&["-n", "shop", "get", "pod", "web"])
        .expect_ok();
    let output = apply(&cluster, &application).expect_ok();
    assert_eq!(output, "Namespace shop unchanged\nPod web unchanged\n");
}

#[test]
fn atomic_apply_takes_over_from_client_side_apply() {
    let Some(cluster) = have("kubectl").then(|| Cluster::start(1, 0)) else {
        return;
    };
    let kubectl = |line: &str| crate::undo::kubectl(&cluster, line);
    let file = cluster.file("map.yaml").display().to_string();
    for manager in ["kontiki", "pipeline"] {
        let write = |data: &str| {
            let head = "apiVersion: v1\nkind: ConfigMap";
            let manifest = format!("{head}\nmetadata: {{name: {manager}}}\ndata: {data}");
            std::fs::write(&file, manifest).unwrap();
        };
        let apply = |data: &str| {
            write(data);
            let line = format!("apply --field-manager {manager} -f {file}");
            crate::undo::kontiki(&cluster, &line)
        };
        let get = |field: &str| kubectl(&format!("get cm {manager} -o jsonpath={{.{field}}}"));
        write("{changed: a, removed: a}");
        kubectl(&format!("apply -f {file}"));
        kubectl(&format!(
            r#"patch cm {manager} -p {{"data":{{"other":"a"}}}}"#
        ));
        let version = get("metadata.resourceVersion");
        assert!(apply("{other: b}").stderr.contains("conflict"));
        assert_eq!(get("metadata.resourceVersion"), version);

        apply("{changed: b, added: b}").expect_ok();
        assert_eq!(get("data"), r#"{"added":"b","changed":"b","other":"a"}"#);
        let repeated = apply("{changed: b, added: b}");
        assert!(
            repeated.stdout.contains("unchanged") && repeated.stderr.is_empty(),
            "{repeated:?}"
        );

        write("{changed: c}");
        kubectl(&format!("apply -f {file}"));
        assert_eq!(get("data"), r#"{"changed":"c","other":"a"}"#);
        // This manifest is too large for kubectl's annotation.
        apply(&format!("{{changed: {}}}", "x".repeat(300_000))).expect_ok();
    }
}

#[test]
fn export_skips_a_kustomization_and_writes_a_buf_module() {
    const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    std::fs::write(path("crd.yaml"), CRD).unwrap();
    std::fs::write(path("kustomization.yaml"), "resources: [crd.yaml]").unwrap();
    let export = || {
        let mut command = Command::new(kontiki_binary());
        command.args(["proto", "export", "out", "--crds", "."]);
        run(command.current_dir(&dir), Duration::from_secs(60)).expect_ok();
        std::fs::read_to_string(path("out/buf.yaml")).unwrap()
    };

    assert!(export().starts_with("version: "));
    assert!(path("out/kontiki/example/com/v1/widgets.proto").exists());
    std::fs::write(path("out/buf.yaml"), "edited").unwrap();
    assert_eq!(export(), "edited");
}

#[test]
fn exported_names_differ_in_more_than_case() {
    const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: httproutes.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: HTTPRoute, plural: httproutes}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";
    if !have("protoc") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("crd.yaml"), CRD).unwrap();
    // protoc warns about a Java class that differs from a type only in case.
    let script = r#""$0" proto export . --crds crd.yaml >/dev/null &&
        protoc --java_out=. $(find kontiki -name '*.proto') && find . | sort -f | uniq -di"#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(kontiki_binary());
    let output = run(command.current_dir(&dir), Duration::from_secs(60));
    assert_eq!(output.stderr, "");
    assert_eq!(output.expect_ok(), "");
}

fn with_failover<T>(message: T, value: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let value = value.parse().unwrap();
    request.metadata_mut().insert("kontiki-failover", value);
    request
}

#[test]
fn server_without_quorum_ends_only_the_calls_that_can_fail_over() {
    let cluster = Cluster::start(3, 0);
    let resource = Some(api::Resource {
        resource: "namespaces".into(),
        ..Default::default()
    });
    let watch = api::WatchRequest {
        resource: resource.clone(),
        ..Default::default()
    };
    let create = |name: &str| api::CreateRequest {
        resource: resource.clone(),
        object: Some(api::Object {
            raw: format!(r#"{{"metadata": {{"name": "{name}"}}}}"#).into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut resources = ResourcesClient::new(channel(&cluster));
        let invalid = resources.create(with_failover(create("a"), "yes")).await;
        assert_eq!(invalid.unwrap_err().code(), Code::InvalidArgument);
        let mut patient = resources.watch(watch.clone()).await.unwrap().into_inner();
        let impatient = until_ok("the server has a leader", async || {
            resources.watch(with_failover(watch.clone(), "true")).await
        })
        .await;

        let frozen = [1, 2].map(|index| Frozen::new(&cluster, index));
        let error = resources.create(with_failover(create("a"), "true")).await;
        let error = error.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        assert!(error.message().contains("cannot reach a quorum"), "{error}");
        let error = collect(Ok(impatient)).await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);

        // A watch without the metadata stays open for several more seconds.
        let still_open = async { while patient.message().await.unwrap().is_some() {} };
        tokio::time::timeout(Duration::from_millis(100), still_open)
            .await
            .unwrap_err();
        drop(frozen);
    });
}
