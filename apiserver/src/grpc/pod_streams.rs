//! The `kontiki.api.v1.Streams` service: logs, exec, attach, port-forward and proxy.

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderName, HeaderValue, Method};
use kontiki_base::Code;
use kontiki_proto::api;
use kontiki_proto::api::command_response::Event;
use kontiki_proto::api::streams_server::Streams;
use kontiki_registry::json::{list_at, str_at};
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};
use tonic::{Request, Streaming};

use super::context::{CallContext, TonicResult};
use super::rest_bridge::{self, build_request, flag, optional, read_error, resource_path};
use super::state::GrpcApi;
use super::streams::{ResponseStream, interruptible};
use crate::error::Result;
use crate::request::attributes::proxy_method;
use crate::response::grpc_status::to_tonic;
use crate::rest::{CommandInput, CommandOutput, channel};
use crate::websocket::{MessageSink as _, MessageSource as _};

/// A runtime's report on the error channel is much shorter.
const MAX_REPORT_BYTES: usize = 64 << 10;

#[tonic::async_trait]
impl Streams for GrpcApi {
    type LogStream = ResponseStream<api::LogResponse>;
    type ExecStream = ResponseStream<api::CommandResponse>;
    type AttachStream = ResponseStream<api::CommandResponse>;
    type PortForwardStream = ResponseStream<api::PortForwardResponse>;
    type ProxyStream = ResponseStream<api::ProxyResponse>;

    async fn log(&self, request: Request<api::LogRequest>) -> TonicResult<Self::LogStream> {
        let (mut context, request) = CallContext::split(request);
        let result = self.open_log(&mut context, request).await;
        context.respond(result)
    }

    async fn exec(
        &self,
        request: Request<Streaming<api::CommandRequest>>,
    ) -> TonicResult<Self::ExecStream> {
        self.command("exec", request).await
    }

    async fn attach(
        &self,
        request: Request<Streaming<api::CommandRequest>>,
    ) -> TonicResult<Self::AttachStream> {
        self.command("attach", request).await
    }

    async fn port_forward(
        &self,
        request: Request<Streaming<api::PortForwardRequest>>,
    ) -> TonicResult<Self::PortForwardStream> {
        let (mut context, requests) = CallContext::split(request);
        let result = self.open_port(&mut context, requests).await;
        context.respond(result)
    }

    async fn proxy(&self, request: Request<api::ProxyRequest>) -> TonicResult<Self::ProxyStream> {
        let (context, request) = CallContext::split(request);
        let result = self.open_proxy(&context, request).await;
        context.respond(result)
    }
}

impl GrpcApi {
    async fn open_log(
        &self,
        context: &mut CallContext,
        log: api::LogRequest,
    ) -> Result<ResponseStream<api::LogResponse>> {
        let path = pod_path(log.namespace, log.pod, "log")?;
        let query = [
            ("container", log.container),
            ("follow", flag(log.follow)),
            ("previous", flag(log.previous)),
            ("timestamps", flag(log.timestamps)),
            ("sinceSeconds", optional(log.since_seconds)),
            ("sinceTime", log.since_time),
            ("tailLines", optional(log.tail_lines)),
            ("limitBytes", optional(log.limit_bytes)),
        ];
        let body = self
            .bridge
            .open(context, build_request(Method::GET, &path, &query)?)
            .await?;
        Ok(self.until_shutdown(chunks(body).map_ok(|data| api::LogResponse { data })))
    }

    /// Serves an exec or an attach.
    async fn command(
        &self,
        subresource: &str,
        request: Request<Streaming<api::CommandRequest>>,
    ) -> TonicResult<ResponseStream<api::CommandResponse>> {
        let (mut context, requests) = CallContext::split(request);
        let result = self.open_command(&mut context, subresource, requests).await;
        context.respond(result)
    }

    async fn open_command(
        &self,
        context: &mut CallContext,
        subresource: &str,
        requests: Streaming<api::CommandRequest>,
    ) -> Result<ResponseStream<api::CommandResponse>> {
        let (start, requests) = split_start(requests, |request| request.start.take()).await?;
        if subresource == "attach" && !start.command.is_empty() {
            return Err(Status::bad_request("start.command: not allowed for Attach"));
        }
        let path = pod_path(start.namespace, start.pod, subresource)?;
        let mut query = vec![
            ("container", start.container),
            ("stdin", flag(start.stdin)),
            ("stdout", flag(true)),
            ("stderr", flag(!start.tty)),
            ("tty", flag(start.tty)),
        ];
        query.extend(start.command.into_iter().map(|word| ("command", word)));
        let request = build_request(Method::POST, &path, &query)?;
        let (input, output) = self.bridge.open_channels(context, request).await?;
        let to_writes = move |request: Result<_>| command_input(request?, start.stdin, start.tty);
        let events = relay(requests.map(to_writes), input, output).map(|output| {
            let event = match output? {
                Output::Data(channel::STDERR, data) => Event::Stderr(data),
                Output::Data(_, data) => Event::Stdout(data),
                Output::End(report) => Event::ExitCode(exit_code(&report)?),
            };
            Ok(api::CommandResponse { event: Some(event) })
        });
        Ok(self.until_shutdown(events))
    }

    async fn open_port(
        &self,
        context: &mut CallContext,
        requests: Streaming<api::PortForwardRequest>,
    ) -> Result<ResponseStream<api::PortForwardResponse>> {
        let (start, requests) = split_start(requests, |request| request.start.take()).await?;
        let path = pod_path(start.namespace, start.pod, "portforward")?;
        let request = build_request(Method::POST, &path, &[("ports", start.port.to_string())])?;
        let (input, output) = self.bridge.open_channels(context, request).await?;
        let requests = requests.map_ok(|request| vec![(channel::STDIN, request.data)]);
        let data = relay(requests, input, output).try_filter_map(async |output| match output {
            Output::Data(_, data) => Ok(Some(api::PortForwardResponse { data })),
            Output::End(report) if report.is_empty() => Ok(None),
            Output::End(report) => Err(Status::new(
                Code::Unavailable,
                String::from_utf8_lossy(&report),
            )),
        });
        Ok(self.until_shutdown(data))
    }

    async fn open_proxy(
        &self,
        context: &CallContext,
        proxy: api::ProxyRequest,
    ) -> Result<ResponseStream<api::ProxyResponse>> {
        let (parts, body) = self
            .bridge
            .send(context, proxy_request(proxy)?)
            .await?
            .into_parts();
        let to_header = |(name, value): (&HeaderName, &HeaderValue)| api::Header {
            name: name.to_string(),
            value: String::from_utf8_lossy(value.as_bytes()).into_owned(),
        };
        let head = api::ProxyResponse {
            status: parts.status.as_u16().into(),
            headers: parts.headers.iter().map(to_header).collect(),
            data: Bytes::new(),
        };
        let body = chunks(body).map_ok(|data| api::ProxyResponse {
            data,
            ..api::ProxyResponse::default()
        });
        Ok(stream::iter([Ok(head)])
            .chain(body)
            .map_err(|e| to_tonic(&e))
            .boxed())
    }

    fn until_shutdown<T: Send + 'static>(
        &self,
        messages: impl Stream<Item = Result<T>> + Send + 'static,
    ) -> ResponseStream<T> {
        let shutdown = self.shutdown.clone();
        interruptible(messages.map_err(|e| to_tonic(&e)).boxed(), async move {
            shutdown.wait().await;
            Status::new(Code::Unavailable, "the server is shutting down")
        })
    }
}

/// Removes `start` from a client's first message. Returns it, and all messages without it.
async fn split_start<T: Default + Send + 'static, S>(
    requests: Streaming<T>,
    take_start: fn(&mut T) -> Option<S>,
) -> Result<(S, impl Stream<Item = Result<T>>)> {
    let mut requests = requests
        .map_err(|e| Status::bad_request(format!("cannot read the request: {}", e.message())));
    let mut first = requests.try_next().await?.unwrap_or_default();
    let start = take_start(&mut first)
        .ok_or_else(|| Status::bad_request("start: required in the first message"))?;
    let rest = requests.map(move |request| {
        let mut request = request?;
        match take_start(&mut request) {
            Some(_) => Err(Status::bad_request(
                "start: allowed only in the first message",
            )),
            None => Ok(request),
        }
    });
    Ok((start, stream::iter([Ok(first)]).chain(rest)))
}

fn pod_path(namespace: String, name: String, subresource: &str) -> Result<String> {
    if namespace.is_empty() || name.is_empty() {
        return Err(Status::bad_request("namespace and pod: required"));
    }
    resource_path(&api::ObjectRef {
        resource: Some(api::Resource {
            group: String::new(),
            version: "v1".into(),
            resource: "pods".into(),
        }),
        namespace,
        name,
        subresource: subresource.to_owned(),
    })
}

fn proxy_request(proxy: api::ProxyRequest) -> Result<http::Request<Body>> {
    let mut target = proxy.r#ref.unwrap_or_default();
    let resource = target.resource.get_or_insert_default();
    let has_proxy = match (resource.group.as_str(), resource.resource.as_str()) {
        ("", "pods" | "services") => !target.namespace.is_empty(),
        ("", "nodes") => target.namespace.is_empty(),
        _ => false,
    };
    if !has_proxy || !target.subresource.is_empty() {
        return Err(Status::bad_request(
            "ref: must be a node, or a pod or Service with its namespace",
        ));
    }
    if resource.version.is_empty() {
        resource.version = "v1".into();
    }
    target.subresource = "proxy".into();
    let method = proxy_method(&proxy.method)
        .ok_or_else(|| Status::bad_request("method: not a valid HTTP method"))?;
    let tail = proxy.path.strip_prefix('/').unwrap_or(&proxy.path);
    let mut request = build_request(method, &format!("{}/{tail}", resource_path(&target)?), &[])?;
    for api::Header { name, value } in proxy.headers {
        let invalid = || Status::bad_request(format!("headers: {name:?} is not valid"));
        let parsed = HeaderName::try_from(&name).map_err(|_| invalid())?;
        if parsed == http::header::CONTENT_LENGTH || parsed == http::header::UPGRADE {
            return Err(invalid());
        }
        request
            .headers_mut()
            .append(parsed, value.parse().map_err(|_| invalid())?);
    }
    *request.body_mut() = proxy.body.into();
    Ok(request)
}

fn chunks(body: Body) -> impl Stream<Item = Result<Bytes>> {
    body.into_data_stream().map_err(|error| read_error(&error))
}

/// Data for the runtime, each part with its channel.
type Writes = Vec<(u8, Bytes)>;

fn command_input(request: api::CommandRequest, has_stdin: bool, has_tty: bool) -> Result<Writes> {
    if (!request.stdin.is_empty() && !has_stdin) || (request.resize.is_some() && !has_tty) {
        return Err(Status::bad_request(
            "stdin requires start.stdin, and resize requires start.tty",
        ));
    }
    // A runtime that cannot decode one size ignores all later ones.
    let is_too_large = |size: &api::TerminalSize| size.width.max(size.height) > u16::MAX.into();
    if request.resize.as_ref().is_some_and(is_too_large) {
        return Err(Status::bad_request(
            "resize: width and height may not be more than 65535",
        ));
    }
    let resize = request.resize.map(|size| {
        let size = json!({"Width": size.width, "Height": size.height});
        (channel::RESIZE, size.to_string().into())
    });
    Ok(resize
        .into_iter()
        .chain([(channel::STDIN, request.stdin)])
        .collect())
}

enum Output {
    Data(u8, Bytes),
    /// The runtime has finished. Holds what it sent on the error channel.
    End(Vec<u8>),
}

/// Sends the client's data to the runtime, and returns the runtime's output. An invalid request
/// ends the output.
fn relay(
    requests: impl Stream<Item = Result<Writes>> + Send + 'static,
    input: CommandInput,
    output: CommandOutput,
) -> impl Stream<Item = Result<Output>> {
    let outputs = stream::try_unfold(Some((output, Vec::new())), async |state| {
        let Some((mut output, mut report)) = state else {
            return Ok(None);
        };
        while let Some(message) = output.next().await.map_err(|error| read_error(&error))? {
            match message.split_first() {
                None | Some((_, [])) => {}
                Some((&channel::ERROR, text)) if report.len() < MAX_REPORT_BYTES => {
                    report.extend(text)
                }
                Some((&channel::ERROR, _)) => {}
                Some((number, data)) => {
                    let data = Output::Data(*number, Bytes::copy_from_slice(data));
                    return Ok(Some((data, Some((output, report)))));
                }
            }
        }
        Ok(Some((Output::End(report), None)))
    });
    let invalid = stream::once(forward(requests, input)).filter_map(async |result| result.err());
    let outputs = outputs.map(Some).chain(stream::iter([None]));
    stream::select(outputs, invalid.map(|error| Some(Err(error))))
        .scan((), |(), next| std::future::ready(next))
}

async fn forward(
    requests: impl Stream<Item = Result<Writes>>,
    mut input: CommandInput,
) -> Result<()> {
    let close_stdin = vec![(channel::CLOSE, Bytes::from_static(&[channel::STDIN]))];
    let mut requests = std::pin::pin!(requests.chain(stream::iter([Ok(close_stdin)])));
    while let Some(writes) = requests.try_next().await? {
        for (number, data) in writes {
            // A command can end without reading its input. The output says how it ended.
            if let Err(error) = input
                .write_chunk(true, &[&[number], &data[..]].concat())
                .await
            {
                tracing::debug!(%error, "the container runtime accepts no more input");
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Extracts the exit code from the `Status` with which a runtime ends a command.
fn exit_code(report: &[u8]) -> Result<i32> {
    if report.is_empty() {
        return Err(read_error(&"it ended before the command did"));
    }
    let status: Value = rest_bridge::parse_json(report)?;
    if status["status"] == "Success" {
        return Ok(0);
    }
    let mut causes = list_at(&status, &["details", "causes"]).iter();
    let cause = causes.find(|cause| cause["reason"] == "ExitCode");
    cause
        .and_then(|cause| str_at(cause, &["message"]).parse().ok())
        .ok_or_else(|| Status::bare_error(str_at(&status, &["message"])))
}
