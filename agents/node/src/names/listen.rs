//! UDP and TCP. The library's own server would take any number of connections, and log every question.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::env::Env;
use kontiki_base::limits;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use super::desk::{Desk, Over};

/// A connection on which nothing is asked is closed after this.
const IDLE: Duration = Duration::from_secs(10);
/// Pause after the system refused something: not in a tight circle.
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of TCP connections from one address, so that one pod cannot hold all [`limits::NAME_CONNECTIONS`].
pub(super) const MAX_CONNECTIONS_PER_CLIENT: usize = 64;

/// Answers datagrams, for ever. What the node knows itself is answered at once, one after the other; how many others are open is bounded by
/// [`limits::NAMES_FORWARDED`].
pub(super) async fn udp(socket: Arc<UdpSocket>, desk: &Arc<Desk>, env: &Arc<dyn Env>) {
    let mut buffer = vec![0; 4_096];
    loop {
        let (size, from) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "no question could be received");
                env.sleep(PAUSE).await;
                continue;
            }
        };
        let (question, socket, desk) = (buffer[..size].to_vec(), Arc::clone(&socket), Arc::clone(desk));
        let mut work = Box::pin(async move {
            if let Some(answer) = desk.answer(&question, Over::Udp, from.ip()).await
                && let Err(error) = socket.send_to(&answer, from).await
            {
                tracing::debug!(%error, %from, "an answer could not be sent");
            }
        });
        if (&mut work).now_or_never().is_none() {
            env.spawn("names asked elsewhere", work);
        }
    }
}

/// Answers connections, for ever.
pub(super) async fn tcp(listener: TcpListener, desk: &Arc<Desk>, env: &Arc<dyn Env>) {
    let room = Arc::new(Semaphore::new(limits::NAME_CONNECTIONS));
    let mut clients: BTreeMap<IpAddr, Arc<Semaphore>> = BTreeMap::new();
    loop {
        // The semaphore is never closed.
        let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, from)) => {
                // Each open connection holds a reference to its client's semaphore.
                clients.retain(|_, permits| Arc::strong_count(permits) > 1);
                let permits = clients.entry(from.ip()).or_insert_with(|| Arc::new(Semaphore::new(MAX_CONNECTIONS_PER_CLIENT)));
                let Ok(client_permit) = Arc::clone(permits).try_acquire_owned() else {
                    tracing::debug!(%from, "closing a DNS connection: the client has too many open");
                    continue;
                };
                let (desk, clock) = (Arc::clone(desk), Arc::clone(env));
                let work = async move {
                    let _place = place;
                    let _client_permit = client_permit;
                    converse(stream, from.ip(), &desk, &clock).await;
                };
                env.spawn("names over TCP", Box::pin(work));
            }
            Err(error) => {
                tracing::debug!(%error, "a connection was not accepted");
                env.sleep(PAUSE).await;
            }
        }
    }
}

/// Answers what comes over one connection, one question after the other. A client that goes away in the middle is its own affair.
async fn converse(mut stream: TcpStream, client: IpAddr, desk: &Desk, env: &Arc<dyn Env>) {
    loop {
        let question = tokio::select! {
            question = read(&mut stream) => question,
            () = env.sleep(IDLE) => return,
        };
        let Ok(question) = question else { return };
        let Some(answer) = desk.answer(&question, Over::Tcp, client).await else { return };
        let Ok(length) = u16::try_from(answer.len()) else { return };
        let answer = [&length.to_be_bytes(), answer.as_slice()].concat();
        let sent = tokio::select! {
            sent = stream.write_all(&answer) => sent,
            () = env.sleep(IDLE) => return,
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn read(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut question = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut question).await?;
    Ok(question)
}
