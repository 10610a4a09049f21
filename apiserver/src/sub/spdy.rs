//! SPDY/3.1, as far as it takes to be a client of a container runtime. Headers are only written: what the runtime answers in them says
//! nothing. Windows are not kept, as runtimes do not keep them either.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::Mutex;

/// Data that is longer comes in several pieces.
const PIECE: usize = 32 << 10;
/// Control frames of a runtime are far shorter.
const CONTROL_BYTES: usize = 64 << 10;
/// First bytes of a control frame: the version.
const CONTROL: [u8; 2] = [0x80, 3];
/// Ends a stream's direction.
const LAST: u8 = 1;

mod kind {
    pub(super) const SYN_STREAM: u8 = 1;
    pub(super) const SYN_REPLY: u8 = 2;
    pub(super) const RST_STREAM: u8 = 3;
    pub(super) const PING: u8 = 6;
    pub(super) const GOAWAY: u8 = 7;
}

/// What the other end says.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Said {
    /// It has taken a stream.
    Reply(u32),
    /// Bytes on a stream.
    Data(u32, Vec<u8>),
    /// It has given up a stream.
    Reset(u32),
    /// It wants the number back.
    Ping(u32),
    /// It says no more.
    GoAway,
}

/// Reads what the other end says.
pub(super) struct Reader<R> {
    stream: BufReader<R>,
    /// The stream whose data come now, and how many are still to come.
    data: (u32, usize),
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(super) fn new(stream: R) -> Self {
        Self { stream: BufReader::new(stream), data: (0, 0) }
    }

    /// The next thing that is said, and concerns anybody.
    pub(super) async fn next(&mut self) -> io::Result<Said> {
        loop {
            if self.data.1 > 0 {
                let mut bytes = vec![0; self.data.1.min(PIECE)];
                let read = self.stream.read(&mut bytes).await?;
                if read == 0 {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                bytes.truncate(read);
                self.data.1 -= read;
                return Ok(Said::Data(self.data.0, bytes));
            }
            let mut head = [0; 8];
            self.stream.read_exact(&mut head).await?;
            let length = usize::from(head[5]) << 16 | usize::from(head[6]) << 8 | usize::from(head[7]);
            if head[0] & 0x80 == 0 {
                self.data = (u32::from_be_bytes([head[0], head[1], head[2], head[3]]), length);
                continue;
            }
            if head[..2] != CONTROL || length > CONTROL_BYTES {
                return Err(io::Error::new(ErrorKind::InvalidData, "this is not SPDY/3.1"));
            }
            let mut body = vec![0; length];
            self.stream.read_exact(&mut body).await?;
            let number = body.first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes) & 0x7fff_ffff);
            match head[3] {
                kind::SYN_REPLY => return Ok(Said::Reply(number)),
                kind::RST_STREAM => return Ok(Said::Reset(number)),
                kind::PING => return Ok(Said::Ping(number)),
                kind::GOAWAY => return Ok(Said::GoAway),
                _ => {}
            }
        }
    }
}

/// Writes to the other end, from several places at once.
pub(super) struct Writer<W>(Mutex<(W, bool)>);

impl<W: AsyncWrite + Unpin> Writer<W> {
    pub(super) fn new(stream: W) -> Self {
        Self(Mutex::new((stream, true)))
    }

    /// Opens a stream. Numbers are odd and grow.
    pub(super) async fn open(&self, stream: u32, headers: &[(&str, &str)]) -> io::Result<()> {
        let mut block = count(headers.len()).to_vec();
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            block.extend(count(text.len()));
            block.extend_from_slice(text.as_bytes());
        }
        let mut guard = self.0.lock().await;
        let (out, fresh) = &mut *guard;
        // Stream, parent, priority and slot; then the headers.
        let body = [&stream.to_be_bytes()[..], &[0; 6], &deflated(&block, std::mem::take(fresh))].concat();
        send(out, &control(kind::SYN_STREAM, &body)).await
    }

    /// Sends bytes on a stream; `last`: nothing follows them.
    pub(super) async fn data(&self, stream: u32, bytes: &[u8], last: bool) -> io::Result<()> {
        let [_, length @ ..] = count(bytes.len());
        let frame = [&stream.to_be_bytes()[..], &[if last { LAST } else { 0 }], &length, bytes].concat();
        send(&mut self.0.lock().await.0, &frame).await
    }

    /// Answers a ping.
    pub(super) async fn pong(&self, number: u32) -> io::Result<()> {
        send(&mut self.0.lock().await.0, &control(kind::PING, &number.to_be_bytes())).await
    }
}

async fn send(out: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    out.write_all(frame).await?;
    out.flush().await
}

fn count(length: usize) -> [u8; 4] {
    u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes()
}

fn control(kind: u8, body: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = count(body.len());
    [&CONTROL[..], &[0, kind, 0], &length, body].concat()
}

/// Headers are always compressed. This is the least that counts as such: a block that is stored, and an empty one after which the reader
/// has all of it. `first`: the compressed stream begins, without a dictionary.
fn deflated(block: &[u8], first: bool) -> Vec<u8> {
    let length = u16::try_from(block.len()).unwrap_or(u16::MAX);
    let head: &[u8] = if first { &[0x78, 0x01] } else { &[] };
    [head, &[0], &length.to_le_bytes(), &(!length).to_le_bytes(), block, &[0, 0, 0, 0xff, 0xff]].concat()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[tokio::test]
    async fn frames_are_those_of_the_standard() {
        let writer = Writer::new(Vec::new());
        writer.open(1, &[("a", "bc")]).await.unwrap();
        writer.open(3, &[]).await.unwrap();
        writer.data(3, b"hi", true).await.unwrap();
        let headers = [0, 0, 0, 1, 0, 0, 0, 1, b'a', 0, 0, 0, 2, b'b', b'c'];
        let expected = [
            &[0x80, 3, 0, 1, 0, 0, 0, 37, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0x78, 1, 0, 15, 0, 0xf0, 0xff][..],
            &headers,
            &[0, 0, 0, 0xff, 0xff],
            &[0x80, 3, 0, 1, 0, 0, 0, 24, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff],
            &[0, 0, 0, 3, 1, 0, 0, 2, b'h', b'i'],
        ];
        assert_eq!(writer.0.into_inner().0, expected.concat());
    }

    #[tokio::test]
    async fn what_concerns_nobody_is_passed_over() {
        let settings = control(4, &[0; 4]);
        let data = [0, 0, 0, 5, 0, 0, 0, 2, b'h', b'i'];
        let frames = [&control(2, &[0, 0, 0, 5, 9, 9])[..], &settings, &data, &control(6, &[0, 0, 0, 2]), &control(7, &[0; 8])].concat();
        let mut reader = Reader::new(&frames[..]);
        for said in [Said::Reply(5), Said::Data(5, b"hi".to_vec()), Said::Ping(2), Said::GoAway] {
            assert_eq!(reader.next().await.unwrap(), said);
        }
        assert_eq!(reader.next().await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
        let older = [0x80, 2, 0, 1, 0, 0, 0, 0];
        assert_eq!(Reader::new(&older[..]).next().await.unwrap_err().kind(), ErrorKind::InvalidData);
    }

    /// A data or control frame whose length may be true, false or enormous.
    fn any_frame() -> impl Strategy<Value = Vec<u8>> {
        let start = prop_oneof![
            10 => (0..10_u8).prop_map(|kind| [CONTROL[0], CONTROL[1], 0, kind]),
            10 => (0..4_u32).prop_map(u32::to_be_bytes),
            1 => any::<[u8; 4]>(),
        ];
        let claimed = prop::option::weighted(0.1, prop_oneof![0..100_usize, 0..1_usize << 24]);
        (start, any::<u8>(), claimed, vec(any::<u8>(), 0..40)).prop_map(|(start, flags, claimed, body)| {
            let [_, length @ ..] = count(claimed.unwrap_or(body.len()));
            [&start[..], &[flags], &length, &body].concat()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn fuzz_spdy_reader_is_bounded_by_its_input(frames in vec(any_frame(), 0..10)) {
            let input = frames.concat();
            let mut reader = Reader::new(&input[..]);
            let mut consumed = 0;
            while let Ok(said) = reader.next().now_or_never().expect("a slice never blocks") {
                let bytes = if let Said::Data(_, bytes) = said { bytes } else { Vec::new() };
                consumed += bytes.len().max(1);
                prop_assert!(bytes.capacity() <= PIECE && consumed <= input.len());
            }
        }
    }
}
