//! One direction of a simulated stream. Messages arrive in order, each after its delay. A process
//! death, a reset or a long silence breaks the stream permanently.

use std::sync::Arc;

use kontiki_base::limits;
use kontiki_experiment::fault::Port;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::net::{DEAD_CONNECTION_TIMEOUT, Net};
use crate::sim::runtime::trace::{NodeId, TraceEvent};

/// What the receiver gets: a message, or a final error if the stream broke.
pub type Item<T> = Result<T, Broken>;

/// The stream broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Broken;

/// A message with a size, which determines its transit time on a bandwidth-limited link.
pub trait WireSize {
    /// Returns the size in bytes.
    fn wire_size(&self) -> usize;
}

impl WireSize for bytes::Bytes {
    fn wire_size(&self) -> usize {
        self.len()
    }
}

/// The sending end of a pipe.
pub struct PipeSender<T> {
    from: NodeId,
    to: NodeId,
    net: Arc<Net>,
    tx: mpsc::Sender<(Instant, T)>,
    last_due: Instant,
}

impl<T: WireSize> PipeSender<T> {
    /// Sends a message, waiting while the flow-control window is full.
    ///
    /// # Errors
    /// Fails if the stream is broken or the receiver was dropped.
    pub async fn send(&mut self, message: T) -> Result<(), Broken> {
        let due = (Instant::now()
            + self
                .net
                .transit_time(self.from, self.to, message.wire_size()))
        .max(self.last_due);
        self.last_due = due;
        self.tx.send((due, message)).await.map_err(|_| Broken)
    }
}

/// The direction of a stream that a pipe carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From client to server. A server that has responded may stop reading, and its response still
    /// arrives (HTTP/2 resets the stream with `NO_ERROR` after the response).
    Request,
    /// From server to client. A client that stops reading breaks the stream.
    Response,
}

/// Creates a pipe that forwards messages until either end is dropped. Pipes that share a
/// `connection` break together.
pub fn pipe<T: WireSize + Send + 'static>(
    net: &Arc<Net>,
    direction: Direction,
    from: NodeId,
    to: NodeId,
    connection: &Connection,
) -> (PipeSender<T>, mpsc::Receiver<Item<T>>) {
    let (tx, input) = mpsc::channel(limits::MAX_RAFT_APPENDS_IN_FLIGHT);
    let (output, rx) = mpsc::channel(limits::MAX_RAFT_APPENDS_IN_FLIGHT);
    let pump = Pump {
        net: Arc::clone(net),
        direction,
        from,
        to,
        connection: connection.clone(),
        input,
        output,
    };
    // This task belongs to the network, not to a process.
    tokio::spawn(pump.run());
    (
        PipeSender {
            from,
            to,
            net: Arc::clone(net),
            tx,
            last_due: Instant::now(),
        },
        rx,
    )
}

/// State shared by the two directions of a stream.
#[derive(Clone)]
pub struct Connection {
    broken: watch::Sender<bool>,
    generations: (u64, u64),
    /// The client and the server.
    nodes: (NodeId, NodeId),
    /// The server's port, if it is one that can be blocked.
    port: Option<Port>,
}

impl Connection {
    /// Creates a connection between the current processes of two nodes.
    pub fn new(net: &Net, a: NodeId, b: NodeId) -> Self {
        Self {
            broken: watch::Sender::new(false),
            generations: (net.generation(a), net.generation(b)),
            nodes: (a, b),
            port: None,
        }
    }

    #[must_use]
    pub fn to_port(self, port: Option<Port>) -> Self {
        Self { port, ..self }
    }

    /// Both directions stall then, because the client's acknowledgements are dropped too.
    fn is_blocked(&self, net: &Net) -> bool {
        let (client, server) = self.nodes;
        self.port
            .is_some_and(|port| net.is_blocked((client, server, port)))
    }

    fn is_current(&self, net: &Net) -> bool {
        (net.generation(self.nodes.0), net.generation(self.nodes.1)) == self.generations
    }
}

struct Pump<T> {
    net: Arc<Net>,
    direction: Direction,
    from: NodeId,
    to: NodeId,
    connection: Connection,
    input: mpsc::Receiver<(Instant, T)>,
    output: mpsc::Sender<Item<T>>,
}

impl<T: WireSize + Send + 'static> Pump<T> {
    async fn run(self) {
        let Self {
            net,
            direction,
            from,
            to,
            connection,
            mut input,
            output,
        } = self;
        let mut broken = connection.broken.subscribe();
        let closed_cleanly = tokio::select! {
            biased;
            _ = broken.wait_for(|broken| *broken) => false,
            () = watchdog(&net, &connection, from, to) => false,
            () = output.closed() => direction == Direction::Request,
            finished = forward_all(&net, &connection, (from, to), &mut input, &output) => {
                finished || direction == Direction::Request
            }
        };
        if closed_cleanly {
            return;
        }
        connection.broken.send_replace(true);
        net.trace().record(from, TraceEvent::Lost, u64::from(to), 1);
        // Notify the writer by closing its channel, and the reader if it still exists.
        drop(input);
        drop(output.send(Err(Broken)).await);
    }
}

/// Forwards messages until the writer ends the stream (returns `true`) or the reader is dropped
/// (returns `false`).
async fn forward_all<T: WireSize>(
    net: &Net,
    connection: &Connection,
    (from, to): (NodeId, NodeId),
    input: &mut mpsc::Receiver<(Instant, T)>,
    output: &mpsc::Sender<Item<T>>,
) -> bool {
    while let Some((due, message)) = input.recv().await {
        tokio::time::sleep_until(due).await;
        wait_until_fits(net, connection, (from, to), message.wire_size()).await;
        wait_until_open(net, connection, from, to).await;
        net.trace()
            .record(to, TraceEvent::Arrive, u64::from(from), 2);
        if output.send(Ok(message)).await.is_err() {
            return false;
        }
    }
    if !connection.is_current(net) {
        // The writer died rather than ending the stream. The watchdog decides when the reader finds
        // out.
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(net.transit_time(from, to, 0)).await;
    wait_until_open(net, connection, from, to).await;
    true
}

/// Breaks the connection if a message stays too large for the link, as TCP's user timeout does.
async fn wait_until_fits(
    net: &Net,
    connection: &Connection,
    (from, to): (NodeId, NodeId),
    bytes: usize,
) {
    if net.fits(from, to, bytes) {
        return;
    }
    let mut changes = net.subscribe();
    let fits = changes.wait_for(|_| net.fits(from, to, bytes));
    let waited = tokio::time::timeout(DEAD_CONNECTION_TIMEOUT, fits).await;
    if waited.map(drop).is_err() {
        connection.broken.send_replace(true);
        std::future::pending::<()>().await;
    }
}

async fn wait_until_open(net: &Net, connection: &Connection, from: NodeId, to: NodeId) {
    let mut changes = net.subscribe();
    loop {
        changes.borrow_and_update();
        if net.is_open(from, to) && !connection.is_blocked(net) {
            return;
        }
        if changes.changed().await.is_err() {
            // The simulation has ended.
            std::future::pending::<()>().await;
        }
    }
}

/// Completes when the connection breaks, because one end died or keepalive pings went unanswered
/// for too long.
async fn watchdog(net: &Net, connection: &Connection, from: NodeId, to: NodeId) {
    let answers_pings = || net.answers_pings(from, to) && !connection.is_blocked(net);
    let mut changes = net.subscribe();
    loop {
        changes.borrow_and_update();
        if !connection.is_current(net) && answers_pings() {
            // The kernel of the dead process closes its connections, which takes one message delay.
            tokio::time::sleep(net.transit_time(from, to, 0)).await;
            return;
        }
        if !answers_pings() || !connection.is_current(net) {
            let healed = async {
                while !answers_pings() {
                    if changes.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }
            };
            if tokio::time::timeout(DEAD_CONNECTION_TIMEOUT, healed)
                .await
                .is_err()
            {
                return;
            }
            continue;
        }
        if changes.changed().await.is_err() {
            // The simulation has ended.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::runtime::trace::Trace;

    impl WireSize for &str {
        fn wire_size(&self) -> usize {
            self.len()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_arrives_after_server_stops_reading() {
        let net = Net::new(1, Arc::new(Trace::new(false)));
        let connection = Connection::new(&net, 0, 1);
        let (mut request, request_rx) = pipe(&net, Direction::Request, 0, 1, &connection);
        let (mut response, mut response_rx) = pipe(&net, Direction::Response, 1, 0, &connection);
        request.send("question").await.unwrap();
        drop(request_rx);
        response.send("answer").await.unwrap();
        drop(response);
        assert_eq!(response_rx.recv().await, Some(Ok("answer")));
        assert_eq!(response_rx.recv().await, None);
        assert_eq!(
            request.send("more").await,
            Err(Broken),
            "the receiver was dropped"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_port_breaks_only_the_connections_to_it() {
        let net = Net::new(1, Arc::new(Trace::new(false)));
        let routes = [(0, 1, Port::Peer), (0, 1, Port::Api), (1, 0, Port::Peer)];
        net.set_blocked([routes[0]].into());
        for (index, route @ (client, server, port)) in routes.into_iter().enumerate() {
            let connection = Connection::new(&net, client, server).to_port(Some(port));
            let (mut sender, mut receiver) =
                pipe(&net, Direction::Request, client, server, &connection);
            sender.send("request").await.unwrap();
            assert_eq!(receiver.recv().await.unwrap().is_ok(), index > 0);
            let call = net.pass_firewall(route, DEAD_CONNECTION_TIMEOUT).await;
            assert_eq!(call.is_ok(), index > 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_breaks_when_client_stops_reading() {
        let net = Net::new(1, Arc::new(Trace::new(false)));
        let connection = Connection::new(&net, 0, 1);
        let (request, mut request_rx) = pipe::<&str>(&net, Direction::Request, 0, 1, &connection);
        let (_response, response_rx) = pipe::<&str>(&net, Direction::Response, 1, 0, &connection);
        drop(response_rx);
        assert_eq!(request_rx.recv().await, Some(Err(Broken)));
        drop(request);
    }
}
