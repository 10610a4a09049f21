//! HTTP between simulated processes: carries an `http::Request` and its streaming response over the
//! simulated network.
//!
//! A tonic client uses [`Channel`] like any other channel, and the server side is the real router.
//! Only HTTP/2 framing is left out.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame};
use kontiki_experiment::fault::Port;
use tokio::sync::{mpsc, oneshot};
use tonic::body::Body;
use tower::{Service, ServiceExt as _};

use super::net::{DEAD_CONNECTION_TIMEOUT, DeliveryError, Endpoint, Net};
use super::pipe::{Broken, Connection, Direction, Item, PipeSender, WireSize, pipe};
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::{NodeId, TraceEvent};

/// An HTTP client channel from one process to another, which connects on demand.
#[derive(Clone)]
pub struct Channel {
    process: Arc<SimProcess>,
    net: Arc<Net>,
    to: NodeId,
    listener: Listener,
    /// A request to an unresponsive server fails after this time.
    timeout: Duration,
}

/// One of the listeners of a server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// The store's etcd API.
    Store,
    /// The Kubernetes API.
    Api,
}

impl Channel {
    /// Creates a channel from a process to the store on a node.
    pub const fn new(
        process: Arc<SimProcess>,
        net: Arc<Net>,
        to: NodeId,
        timeout: Duration,
    ) -> Self {
        Self {
            process,
            net,
            to,
            listener: Listener::Store,
            timeout,
        }
    }

    /// Returns the channel with another listener as its target.
    #[must_use]
    pub fn with_listener(self, listener: Listener) -> Self {
        Self { listener, ..self }
    }
}

fn unavailable(error: DeliveryError) -> tonic::Status {
    tonic::Status::unavailable(match error {
        DeliveryError::Timeout => "the server does not answer",
        DeliveryError::Reset => "connection reset by peer",
        DeliveryError::Refused => "connection refused",
    })
}

impl Service<Request<Body>> for Channel {
    type Response = Response<StreamedBody>;
    type Error = tonic::Status;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = self.clone();
        let (tx, rx) = oneshot::channel();
        Box::pin(async move {
            // This task belongs to the network, so it continues while the client is paused.
            tokio::spawn(async move { drop(tx.send(channel.exchange(request).await)) });
            rx.await
                .unwrap_or_else(|_| Err(unavailable(DeliveryError::Reset)))
        })
    }
}

/// A body failed at its sender. Only the message crosses the network.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct BodyError(String);

impl BodyError {
    fn new(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

fn internal(error: BodyError) -> tonic::Status {
    tonic::Status::internal(error.0)
}

/// One frame of a body. An error ends the body.
type BodyFrame = Result<Frame<Bytes>, BodyError>;

impl WireSize for BodyFrame {
    fn wire_size(&self) -> usize {
        self.as_ref().map_or(0, data_len)
    }
}

fn data_len(frame: &Frame<Bytes>) -> usize {
    frame.data_ref().map_or(0, Bytes::len)
}

/// A body whose frames arrive over the simulated network.
pub struct StreamedBody {
    ready: std::vec::IntoIter<Frame<Bytes>>,
    remaining: Option<mpsc::Receiver<Item<BodyFrame>>>,
}

impl HttpBody for StreamedBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        if let Some(frame) = self.ready.next() {
            return Poll::Ready(Some(Ok(frame)));
        }
        let Some(remaining) = &mut self.remaining else {
            return Poll::Ready(None);
        };
        remaining.poll_recv(cx).map(|item| match item? {
            Ok(Ok(frame)) => Some(Ok(frame)),
            Ok(Err(error)) => Some(Err(tonic::Status::unavailable(error.0))),
            Err(Broken) => Some(Err(unavailable(DeliveryError::Reset))),
        })
    }
}

/// A body split into the frames that are available now and the remainder, if there is one.
struct SplitBody<B> {
    ready: Vec<Frame<Bytes>>,
    remaining: Option<Pin<Box<B>>>,
}

impl<B> SplitBody<B> {
    fn ready_bytes(&self) -> usize {
        self.ready.iter().map(data_len).sum()
    }
}

/// Takes the frames of a body that are available without waiting.
async fn take_ready<B>(body: B) -> Result<SplitBody<B>, BodyError>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: std::fmt::Display,
{
    let mut body = Box::pin(body);
    let mut ready = Vec::new();
    loop {
        match futures::poll!(std::future::poll_fn(|cx| body.as_mut().poll_frame(cx))) {
            Poll::Ready(Some(Ok(frame))) => ready.push(frame),
            Poll::Ready(Some(Err(error))) => return Err(BodyError::new(error)),
            Poll::Ready(None) => {
                return Ok(SplitBody {
                    ready,
                    remaining: None,
                });
            }
            Poll::Pending => {
                return Ok(SplitBody {
                    ready,
                    remaining: Some(body),
                });
            }
        }
    }
}

/// Sends the remaining frames of a body as they become available.
async fn send_remaining<B>(mut body: Pin<Box<B>>, mut sender: PipeSender<BodyFrame>)
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: std::fmt::Display,
{
    while let Some(frame) = std::future::poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
        let frame = frame.map_err(BodyError::new);
        let is_last = frame.is_err();
        if sender.send(frame).await.is_err() || is_last {
            return;
        }
    }
}

impl Channel {
    async fn exchange(
        self,
        request: Request<Body>,
    ) -> Result<Response<StreamedBody>, tonic::Status> {
        let Self {
            process,
            net,
            to,
            listener,
            timeout,
        } = self;
        let from = process.node();
        let source_generation = net.generation(process.node());
        let (head, body) = request.into_parts();
        net.trace().log(
            from,
            TraceEvent::Send,
            u64::from(to),
            3,
            format_args!("{} to n{to}", head.uri.path()),
        );
        let split = process
            .spawn(take_ready(body))
            .await
            .map_err(|_| unavailable(DeliveryError::Reset))?
            .map_err(internal)?;
        let port = (listener == Listener::Api).then_some(Port::Api);
        if let Some(port) = port {
            net.pass_firewall((from, to, port), timeout.min(DEAD_CONNECTION_TIMEOUT))
                .await
                .map_err(unavailable)?;
        }
        let site = net
            .deliver(
                from,
                to,
                split.ready_bytes() + head.uri.query().map_or(0, str::len),
                timeout.min(DEAD_CONNECTION_TIMEOUT),
            )
            .await
            .map_err(unavailable)?;
        let Endpoint {
            process: server,
            router,
            api,
            ..
        } = site;
        let Some(router) = (if listener == Listener::Store {
            router
        } else {
            api
        }) else {
            return Err(unavailable(DeliveryError::Refused));
        };
        let server = match listener {
            Listener::Store => server,
            Listener::Api => server.main_runtime(),
        };
        let connection = Connection::new(&net, from, to).to_port(port);
        let remaining = split.remaining.map(|body| {
            let (sender, receiver) = pipe(&net, Direction::Request, from, to, &connection);
            process.spawn(send_remaining(body, sender));
            receiver
        });
        let streamed = StreamedBody {
            ready: split.ready.into_iter(),
            remaining,
        };
        let request = Request::from_parts(head, axum::body::Body::new(streamed));
        net.trace()
            .record(to, TraceEvent::Arrive, u64::from(from), 3);
        let target_generation = net.generation(to);
        let handled = server.spawn(async move {
            let response = router
                .oneshot(request)
                .await
                .unwrap_or_else(|never: Infallible| match never {});
            let (head, body) = response.into_parts();
            take_ready(body).await.map(|split| (head, split))
        });
        let mut epoch = net.subscribe();
        let died = async {
            while net.generation(to) == target_generation
                && net.generation(from) == source_generation
            {
                if epoch.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let (head, split) = tokio::select! {
            biased;
            result = handled => result
                .map_err(|_| unavailable(DeliveryError::Reset))?
                .map_err(internal)?,
            () = died => {
                tokio::time::sleep(if net.answers_pings(from, to) {
                    net.transit_time(to, from, 0)
                } else {
                    DEAD_CONNECTION_TIMEOUT
                })
                .await;
                return Err(unavailable(DeliveryError::Reset));
            }
        };
        let bytes = split.ready_bytes();
        let remaining = split.remaining.map(|body| {
            let (sender, receiver) = pipe(&net, Direction::Response, to, from, &connection);
            server.spawn(send_remaining(body, sender));
            receiver
        });
        net.deliver(to, from, bytes, DEAD_CONNECTION_TIMEOUT)
            .await
            .map_err(unavailable)?;
        net.trace()
            .record(from, TraceEvent::Arrive, u64::from(to), 4);
        Ok(Response::from_parts(
            head,
            StreamedBody {
                ready: split.ready.into_iter(),
                remaining,
            },
        ))
    }
}
