//! HTTP/2 framing (RFC 9113): the frame types, flags and limits, and helpers that read and write
//! frames.

#![allow(missing_docs, reason = "the names are those of the RFC")]

use std::io;

use bytes::{BufMut as _, BytesMut};

/// The HTTP/2 connection preface.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub const FRAME_HEADER_BYTES: usize = 9;

/// Frame types.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY_FRAME: u8 = 2;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

/// Frame flags.
pub const END_STREAM: u8 = 0x1;
pub const END_HEADERS: u8 = 0x4;
pub const PADDED: u8 = 0x8;
pub const PRIORITY: u8 = 0x20;

/// Maximum size of a header block. A client that sends more is disconnected. The limit is higher
/// than hyper's own.
pub const MAX_HEADER_BLOCK_BYTES: usize = 1 << 20;

/// Maximum size to which the header blocks of one read may expand. One byte of a block can refer to
/// 4 KiB of the HPACK table, and blocks are passed on without such references.
pub const MAX_EXPANDED_BYTES: usize = 16 << 20;

/// Maximum payload of a generated frame: the size that every HTTP/2 peer must accept.
pub const DEFAULT_MAX_FRAME_BYTES: usize = 16_384;

/// Maximum payload of a frame that this server accepts.
pub const MAX_FRAME_BYTES: u32 = 64 << 10;

/// A borrowed HTTP/2 frame.
pub struct Frame<'a> {
    pub kind: u8,
    pub header: &'a [u8],
    pub payload: &'a [u8],
}

#[inline]
pub fn put_frame_header(out: &mut BytesMut, length: usize, kind: u8, flags: u8, stream: u32) {
    let length = u32::try_from(length)
        .expect("frames are shorter than 16 MiB")
        .to_be_bytes();
    let stream = stream.to_be_bytes();
    out.put_slice(&[
        length[1], length[2], length[3], kind, flags, stream[0], stream[1], stream[2], stream[3],
    ]);
}

pub fn protocol_error(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Fails if one read has expanded to more than [`MAX_EXPANDED_BYTES`].
pub fn check_expansion(bytes: usize) -> io::Result<()> {
    if bytes > MAX_EXPANDED_BYTES {
        Err(protocol_error("header blocks expand to too many bytes"))
    } else {
        Ok(())
    }
}

/// Returns a frame's payload without its padding and priority fields.
#[inline]
pub fn strip_padding_and_priority(flags: u8, mut payload: &[u8]) -> io::Result<&[u8]> {
    if flags & PADDED != 0 {
        let (pad, rest) = payload
            .split_first()
            .ok_or_else(|| protocol_error("padded HTTP/2 frame has no pad length"))?;
        let unpadded_len = rest
            .len()
            .checked_sub(usize::from(*pad))
            .ok_or_else(|| protocol_error("HTTP/2 padding is longer than the frame"))?;
        payload = &rest[..unpadded_len];
    }
    if flags & PRIORITY != 0 {
        payload = payload
            .get(5..)
            .ok_or_else(|| protocol_error("HTTP/2 priority field is truncated"))?;
    }
    Ok(payload)
}
