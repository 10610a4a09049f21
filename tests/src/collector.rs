//! An in-process OTLP/gRPC trace collector that presents the received spans as trees.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use parking_lot::Mutex;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

/// A received span.
#[derive(Clone, Debug)]
pub struct Span {
    pub name: String,
    /// The `service.instance.id` of the process that sent the span.
    pub instance: String,
    pub trace_id: [u8; 16],
    pub id: [u8; 8],
    /// All zeros for a root span.
    pub parent_id: [u8; 8],
    /// Nanoseconds since the Unix epoch.
    pub start: u64,
    /// Nanoseconds since the Unix epoch.
    pub end: u64,
    /// The span's attributes, with their values as text.
    pub attributes: BTreeMap<String, String>,
}

/// A running collector. It stops on drop.
#[derive(Debug)]
pub struct Collector {
    address: SocketAddr,
    spans: Arc<Mutex<Vec<Span>>>,
    _runtime: tokio::runtime::Runtime,
}

/// The OTLP trace service. It retains every span, because it lives for only one test.
struct SpanReceiver(Arc<Mutex<Vec<Span>>>);

fn value_to_string(value: Option<AnyValue>) -> String {
    match value.and_then(|any| any.value) {
        Some(Value::StringValue(text)) => text,
        Some(Value::IntValue(number)) => number.to_string(),
        Some(Value::BoolValue(flag)) => flag.to_string(),
        Some(other) => format!("{other:?}"),
        None => String::new(),
    }
}

fn attribute_map(attributes: Vec<KeyValue>) -> BTreeMap<String, String> {
    attributes
        .into_iter()
        .map(|pair| (pair.key, value_to_string(pair.value)))
        .collect()
}

#[tonic::async_trait]
impl TraceService for SpanReceiver {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let id = |bytes: &[u8]| <[u8; 8]>::try_from(bytes).unwrap_or_default();
        for resource in request.into_inner().resource_spans {
            let instance = attribute_map(resource.resource.unwrap_or_default().attributes)
                .remove("service.instance.id")
                .unwrap_or_default();
            for span in resource
                .scope_spans
                .into_iter()
                .flat_map(|scope| scope.spans)
            {
                self.0.lock().push(Span {
                    name: span.name,
                    instance: instance.clone(),
                    trace_id: span
                        .trace_id
                        .as_slice()
                        .try_into()
                        .map_err(|_| Status::invalid_argument("trace id"))?,
                    id: id(&span.span_id),
                    parent_id: id(&span.parent_span_id),
                    start: span.start_time_unix_nano,
                    end: span.end_time_unix_nano,
                    attributes: attribute_map(span.attributes),
                });
            }
        }
        Ok(Response::new(ExportTraceServiceResponse {
            partial_success: None,
        }))
    }
}

impl Collector {
    /// Starts a collector on a free port.
    ///
    /// # Panics
    /// Panics if it cannot bind a port.
    pub fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("the tokio runtime should start");
        let spans = Arc::<Mutex<Vec<Span>>>::default();
        let service = TraceServiceServer::new(SpanReceiver(spans.clone()));
        let address = runtime.block_on(async {
            let listener =
                TcpIncoming::bind((Ipv4Addr::LOCALHOST, 0).into()).expect("there is a free port");
            let address = listener.local_addr().expect("a listener has an address");
            tokio::spawn(
                tonic::transport::Server::builder()
                    .add_service(service)
                    .serve_with_incoming(listener),
            );
            address
        });
        Self {
            address,
            spans,
            _runtime: runtime,
        }
    }

    /// Returns the URL to pass to `--otlp-endpoint`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the spans of one trace that have been received so far.
    pub fn trace(&self, id: [u8; 16]) -> Trace {
        let spans = self.spans.lock();
        let mut spans: Vec<Span> = spans
            .iter()
            .filter(|span| span.trace_id == id)
            .cloned()
            .collect();
        spans.sort_by_key(|span| span.start);
        Trace { spans }
    }
}

/// The spans of one trace, sorted by start time.
#[derive(Clone, Debug)]
pub struct Trace {
    pub spans: Vec<Span>,
}

impl Trace {
    pub fn spans_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Span> {
        self.spans.iter().filter(move |span| span.name == name)
    }

    /// Returns the instances that sent a span with this name.
    pub fn instances(&self, name: &str) -> BTreeSet<String> {
        self.spans_named(name)
            .map(|span| span.instance.clone())
            .collect()
    }

    pub fn is_descendant(&self, span: &Span, ancestor: &Span) -> bool {
        // No ancestor chain is longer than the trace, so this bound also stops on a cycle.
        let mut current = span;
        for _ in 0..=self.spans.len() {
            if current.parent_id == ancestor.id {
                return true;
            }
            let Some(parent) = self
                .spans
                .iter()
                .find(|other| other.id == current.parent_id)
            else {
                return false;
            };
            current = parent;
        }
        false
    }

    fn write_subtree(
        &self,
        f: &mut fmt::Formatter<'_>,
        parent: [u8; 8],
        depth: usize,
        trace_start: u64,
    ) -> fmt::Result {
        for span in self
            .spans
            .iter()
            .filter(|span| span.parent_id == parent && depth <= self.spans.len())
        {
            let micros = |nanos: u64| nanos.saturating_sub(trace_start) / 1_000;
            let start = micros(span.start);
            let end = micros(span.end);
            let indent = 2 * depth;
            writeln!(
                f,
                "{:indent$}{} [{}] {start}..{end} us {:?}",
                "", span.name, span.instance, span.attributes
            )?;
            self.write_subtree(f, span.id, depth + 1, trace_start)?;
        }
        Ok(())
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let span_ids: BTreeSet<[u8; 8]> = self.spans.iter().map(|span| span.id).collect();
        let roots: BTreeSet<[u8; 8]> = self
            .spans
            .iter()
            .map(|span| span.parent_id)
            .filter(|parent| !span_ids.contains(parent))
            .collect();
        let trace_start = self.spans.first().map_or(0, |span| span.start);
        writeln!(f, "{} spans", self.spans.len())?;
        roots
            .into_iter()
            .try_for_each(|root| self.write_subtree(f, root, 0, trace_start))
    }
}
