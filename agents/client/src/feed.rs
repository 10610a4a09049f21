//! The wire format of the node feed.
//!
//! A server encodes changes as an [`EncodedChunk`] and splits each update with [`to_messages`]. A
//! node passes the messages to a [`Decoder`], and applies the result to its [`Replica`].

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use kontiki_base::limits;
use kontiki_model::feed::{Chunk, Replica, TopicChange};
use kontiki_proto::node as pb;
use prost::Message as _;

/// A smaller chunk is not worth compressing.
const MIN_COMPRESSED_BYTES: usize = 512;
/// Maximum size of a message. Each stream encodes its own copy, and a server has thousands of
/// streams.
const MAX_MESSAGE_BYTES: usize = 8_000;
/// An upper bound on the size of a chunk's field tags, lengths and flags.
const CHUNK_OVERHEAD_BYTES: usize = 12;

/// Changes that are ready to be sent. Clones share the data.
#[derive(Clone, Debug)]
pub struct EncodedChunk {
    data: Bytes,
    compressed: bool,
}

impl EncodedChunk {
    pub fn size(&self) -> usize {
        self.data.len()
    }
}

impl Chunk for EncodedChunk {
    fn encode(changes: Vec<TopicChange>) -> Self {
        let changes = changes.into_iter().map(to_wire).collect();
        let mut data = pb::TopicChanges { changes }.encode_to_vec();
        let compressed = data.len() >= MIN_COMPRESSED_BYTES;
        if compressed {
            let mut encoder = DeflateEncoder::new(Vec::new(), Compression::new(2));
            let written = encoder.write_all(&data).and_then(|()| encoder.finish());
            data = written.expect("writing to a Vec cannot fail");
        }
        let data = data.into_boxed_slice().into();
        Self { data, compressed }
    }
}

fn to_wire(change: TopicChange) -> pb::TopicChange {
    let records = change.records.into_iter();
    let records = records.map(|(key, value)| pb::FeedRecord { key, value });
    pb::TopicChange {
        topic: change.topic,
        reset: change.reset,
        records: records.collect(),
    }
}

fn from_wire(change: pb::TopicChange) -> TopicChange {
    let records = change.records.into_iter();
    TopicChange {
        topic: change.topic,
        reset: change.reset,
        records: records.map(|record| (record.key, record.value)).collect(),
    }
}

/// Splits an update into messages. There is always at least one.
pub fn to_messages(update: Vec<EncodedChunk>) -> impl Iterator<Item = pb::FeedUpdate> {
    let mut chunks = update.into_iter().peekable();
    let mut more = true;
    std::iter::from_fn(move || {
        if !more {
            return None;
        }
        let mut parts = Vec::new();
        let mut capacity = MAX_MESSAGE_BYTES;
        while let Some(chunk) = chunks
            .peek_mut()
            .filter(|_| capacity > CHUNK_OVERHEAD_BYTES)
        {
            capacity -= CHUNK_OVERHEAD_BYTES;
            let data = chunk.data.split_to(capacity.min(chunk.data.len()));
            capacity -= data.len();
            let partial = !chunk.data.is_empty();
            parts.push(pb::FeedChunk {
                data,
                compressed: chunk.compressed,
                partial,
            });
            if !partial {
                chunks.next();
            }
        }
        more = chunks.peek().is_some();
        Some(pb::FeedUpdate {
            chunks: parts,
            more,
        })
    })
}

/// Returns the request that resumes the feed of `node` from the state of its replica.
pub fn request(node: &str, replica: &Replica) -> pb::FeedRequest {
    let topics = replica.checksums();
    let topics = topics.map(|(topic, checksum)| pb::TopicChecksum { topic, checksum });
    pb::FeedRequest {
        node_name: node.to_owned(),
        topics: topics.collect(),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("cannot decompress a feed update: {0}")]
    Decompress(#[from] std::io::Error),
    #[error("cannot decode a feed update: {0}")]
    Protobuf(#[from] prost::DecodeError),
    #[error("a feed update exceeds {} bytes", limits::MAX_NODE_FEED_UPDATE_BYTES)]
    TooLarge,
}

/// Assembles the updates of one stream from its messages.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The parts of the current chunk.
    data: Vec<u8>,
    /// The changes of the current update, and their size before decoding.
    changes: Vec<TopicChange>,
    size: usize,
}

impl Decoder {
    /// Returns the changes of an update if `message` completes it. The decoder cannot be used after
    /// an error.
    pub fn push(
        &mut self,
        message: pb::FeedUpdate,
    ) -> Result<Option<Vec<TopicChange>>, DecodeError> {
        for chunk in message.chunks {
            let allowed = limits::MAX_NODE_FEED_UPDATE_BYTES - self.size;
            self.data.extend_from_slice(&chunk.data);
            if chunk.compressed && !chunk.partial {
                let compressed = std::mem::take(&mut self.data);
                let mut decoder = DeflateDecoder::new(&compressed[..]).take(allowed as u64 + 1);
                decoder.read_to_end(&mut self.data)?;
            }
            if self.data.len() > allowed {
                return Err(DecodeError::TooLarge);
            }
            if !chunk.partial {
                self.size += self.data.len();
                let decoded =
                    pb::TopicChanges::decode(Bytes::from(std::mem::take(&mut self.data)))?;
                self.changes
                    .extend(decoded.changes.into_iter().map(from_wire));
            }
        }
        Ok((!message.more).then(|| std::mem::take(self).changes))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_model::feed::topic::record_hash;

    use super::*;

    #[test]
    fn updates_of_any_size_survive_splitting_into_small_messages() {
        let change = |count: usize| {
            let value = |n: usize| record_hash(&n.to_string(), b"").to_string().into();
            TopicChange::replace("t", (0..count).map(|n| (n.to_string(), value(n))))
        };
        let mut decoder = Decoder::default();
        for counts in [&[][..], &[0], &[1, 5_000, 2, 100], &[10; 200]] {
            let changes: Vec<_> = counts.iter().copied().map(change).collect();
            let chunks = changes
                .iter()
                .map(|c| EncodedChunk::encode(vec![c.clone()]));
            let mut updates = Vec::new();
            for message in to_messages(chunks.collect()) {
                assert!(message.encoded_len() <= MAX_MESSAGE_BYTES + 2);
                updates.extend(decoder.push(message).unwrap());
            }
            assert_eq!(updates, [changes]);
        }
    }

    #[test]
    fn decoder_rejects_corrupt_chunks() {
        for compressed in [false, true] {
            let chunks = vec![pb::FeedChunk {
                data: vec![0xff; 9].into(),
                compressed,
                partial: false,
            }];
            let message = pb::FeedUpdate {
                chunks,
                more: false,
            };
            assert!(Decoder::default().push(message).is_err());
        }
    }
}
