//! Carries TCP connections between the host's network and the command's, over Unix sockets.
//!
//! A connection that cannot be forwarded is closed, and its client reports that.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use futures::{Stream, StreamExt as _};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_stream::wrappers::{TcpListenerStream, UnixListenerStream};

/// Further connections to one port wait.
const MAX_CONNECTIONS: usize = 1024;

pub(super) fn api_socket(dir: &Path) -> PathBuf {
    dir.join("api.sock")
}

/// This socket exists once the command listens on `port`.
pub(super) fn port_socket(dir: &Path, port: u16) -> PathBuf {
    dir.join(format!("{port}.sock"))
}

async fn forward<C, F>(connections: impl Stream<Item = C>, connect: impl Fn(C) -> F)
where
    F: Future<Output = io::Result<(TcpStream, UnixStream)>>,
{
    let copy = |connected: F| async move {
        let copied = async move {
            let (mut tcp, mut unix) = connected.await?;
            tcp.set_nodelay(true)?;
            copy_bidirectional(&mut tcp, &mut unix).await
        };
        if let Err(error) = copied.await {
            tracing::debug!(%error, "a connection of the operator failed");
        }
    };
    let connections = connections.map(connect);
    connections.for_each_concurrent(MAX_CONNECTIONS, copy).await;
}

pub(super) async fn tcp_to_unix(listener: TcpListener, socket: PathBuf) {
    let connect = |tcp: io::Result<TcpStream>| {
        let socket = socket.clone();
        async move { Ok((tcp?, UnixStream::connect(socket).await?)) }
    };
    forward(TcpListenerStream::new(listener), connect).await;
}

pub(super) async fn unix_to_tcp(listener: UnixListener, address: SocketAddr) {
    let connect = |unix: io::Result<UnixStream>| async move {
        Ok((TcpStream::connect(address).await?, unix?))
    };
    forward(UnixListenerStream::new(listener), connect).await;
}

/// The host's ends of the relays. They stop when this is dropped.
pub(super) struct Relays {
    socket_dir: PathBuf,
    /// The host's port for each port of the command.
    ports: BTreeMap<u16, u16>,
    tasks: JoinSet<()>,
}

impl Relays {
    pub(super) fn new(socket_dir: PathBuf, api: SocketAddr) -> Result<Self> {
        let socket = api_socket(&socket_dir);
        let listener = UnixListener::bind(&socket)
            .with_context(|| format!("cannot create {}; is TMPDIR too long?", socket.display()))?;
        let mut tasks = JoinSet::new();
        tasks.spawn(unix_to_tcp(listener, api));
        Ok(Self {
            socket_dir,
            ports: BTreeMap::new(),
            tasks,
        })
    }

    /// Returns a loopback port of the host that leads to `port` of the command.
    pub(super) fn expose(&mut self, port: u16) -> Result<u16> {
        if let Some(host_port) = self.ports.get(&port) {
            return Ok(*host_port);
        }
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let host_port = listener.local_addr()?.port();
        let socket = port_socket(&self.socket_dir, port);
        self.tasks
            .spawn(tcp_to_unix(TcpListener::from_std(listener)?, socket));
        self.ports.insert(port, host_port);
        Ok(host_port)
    }

    pub(super) fn exposed_ports(&self) -> Vec<u16> {
        self.ports.keys().copied().collect()
    }

    pub(super) fn is_open(&self, port: u16) -> bool {
        port_socket(&self.socket_dir, port).exists()
    }

    pub(super) fn remove_sockets(&self) -> Result<()> {
        for port in self.ports.keys().filter(|port| self.is_open(**port)) {
            std::fs::remove_file(port_socket(&self.socket_dir, *port))?;
        }
        Ok(())
    }
}
