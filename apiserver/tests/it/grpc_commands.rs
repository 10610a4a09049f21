//! `Exec` and `Attach` of `kontiki.api.v1.Streams`, against a mock agent that echoes its input.

use kontiki_proto::api;
use kontiki_proto::api::command_response::Event;
use kontiki_proto::api::streams_client::StreamsClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::common::{Pki, Server};
use crate::logs::start_with_agent;
use crate::websockets::start_spdy_cat_agent;

struct Session {
    requests: mpsc::Sender<api::CommandRequest>,
    responses: Streaming<api::CommandResponse>,
}

async fn start() -> Server {
    let pki = Pki::new();
    let agent_addr = start_spdy_cat_agent(&pki).await;
    start_with_agent(pki, agent_addr).await
}

/// Attaches to a terminal if `tty` is set, and otherwise runs `cat`. The first message already has
/// input, which this waits for.
async fn open(server: &Server, tty: bool) -> Session {
    let mut client = StreamsClient::new(server.grpc_channel(server.admin_identity()).await);
    let (requests, receiver) = mpsc::channel(1);
    let first = api::CommandRequest {
        start: Some(api::CommandStart {
            namespace: "default".into(),
            pod: "p".into(),
            command: Vec::from_iter((!tty).then(|| "cat".to_owned())),
            stdin: true,
            tty,
            ..Default::default()
        }),
        ..stdin("first")
    };
    requests.send(first).await.unwrap();
    let response = if tty {
        client.attach(ReceiverStream::new(receiver)).await
    } else {
        client.exec(ReceiverStream::new(receiver)).await
    };
    let mut responses = response.unwrap().into_inner();
    assert_eq!(next(&mut responses).await.unwrap(), stdout("first"));
    Session {
        requests,
        responses,
    }
}

async fn next(responses: &mut Streaming<api::CommandResponse>) -> Result<Option<Event>, Status> {
    Ok(responses.message().await?.and_then(|message| message.event))
}

impl Session {
    async fn exchange(&mut self, request: api::CommandRequest) -> Result<Option<Event>, Status> {
        self.requests.send(request).await.unwrap();
        next(&mut self.responses).await
    }

    /// Closes stdin, and returns the remaining events.
    async fn finish(mut self) -> Vec<Event> {
        drop(self.requests);
        let mut events = Vec::new();
        while let Some(event) = next(&mut self.responses).await.unwrap() {
            events.push(event);
        }
        events
    }
}

fn stdin(text: &'static str) -> api::CommandRequest {
    api::CommandRequest {
        stdin: text.into(),
        ..Default::default()
    }
}

fn resize(width: u32) -> api::CommandRequest {
    api::CommandRequest {
        resize: Some(api::TerminalSize { width, height: 24 }),
        ..Default::default()
    }
}

fn stdout(text: &'static str) -> Option<Event> {
    Some(Event::Stdout(text.into()))
}

#[tokio::test]
async fn exec_passes_on_stdin_and_its_end() {
    let server = start().await;
    let mut session = open(&server, false).await;
    assert_eq!(session.exchange(stdin("a")).await.unwrap(), stdout("a"));
    assert_eq!(
        session.finish().await,
        [Event::Stderr("bye".into()), Event::ExitCode(0)]
    );
}

#[tokio::test]
async fn attach_passes_on_stdin_and_the_terminals_size() {
    let server = start().await;
    let mut session = open(&server, true).await;
    assert_eq!(
        session.exchange(resize(80)).await.unwrap(),
        stdout(r#"resize {"Height":24,"Width":80}"#)
    );
    assert_eq!(session.exchange(stdin("a")).await.unwrap(), stdout("a"));
    assert_eq!(session.finish().await, [Event::ExitCode(0)]);
}

#[tokio::test]
async fn invalid_message_ends_the_call() {
    let server = start().await;
    let second_start = api::CommandRequest {
        start: Some(api::CommandStart::default()),
        ..Default::default()
    };
    for (tty, request, expected) in [
        (false, resize(80), "resize requires start.tty"),
        (true, resize(65_536), "may not be more than 65535"),
        (true, second_start, "only in the first message"),
    ] {
        let mut session = open(&server, tty).await;
        let error = session.exchange(request).await.unwrap_err();
        assert!(
            error.code() == Code::InvalidArgument && error.message().contains(expected),
            "{error}"
        );
    }
}
