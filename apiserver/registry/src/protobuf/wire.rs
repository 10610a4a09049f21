//! Appends fields in protobuf's wire format to a buffer.

pub(super) const VARINT: u8 = 0;
pub(super) const FIXED64: u8 = 1;
pub(super) const BYTES: u8 = 2;
pub(super) const FIXED32: u8 = 5;

fn put_varint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

fn put_tag(out: &mut Vec<u8>, number: u32, wire_type: u8) {
    put_varint(out, u64::from(number) << 3 | u64::from(wire_type));
}

pub(crate) fn put_int(out: &mut Vec<u8>, number: u32, n: i64) {
    put_tag(out, number, VARINT);
    put_varint(out, n.cast_unsigned());
}

pub(super) fn put_double(out: &mut Vec<u8>, number: u32, value: f64) {
    put_tag(out, number, FIXED64);
    out.extend_from_slice(&value.to_le_bytes());
}

pub(super) fn put_length(out: &mut Vec<u8>, number: u32, length: usize) {
    put_tag(out, number, BYTES);
    put_varint(out, length as u64);
}

/// Appends a string, bytes, or a nested message that is already encoded.
pub fn put_bytes(out: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    put_length(out, number, bytes.len());
    out.extend_from_slice(bytes);
}

/// Appends a nested message, whose fields `write` appends.
pub fn put_message<B: AsMut<Vec<u8>>, T>(
    buffer: &mut B,
    number: u32,
    write: impl FnOnce(&mut B) -> T,
) -> T {
    put_length(buffer.as_mut(), number, 0);
    let start = buffer.as_mut().len();
    let result = write(buffer);
    correct_length(buffer.as_mut(), start);
    result
}

/// Replaces the byte before `start` with the length of what follows it.
fn correct_length(out: &mut Vec<u8>, start: usize) {
    let end = out.len();
    let length = end - start;
    out[start - 1] = length as u8;
    if length >= 0x80 {
        // The rest of the varint is appended, and then moved in front of the message.
        out[start - 1] |= 0x80;
        put_varint(out, length as u64 >> 7);
        let rest = out.len() - end;
        out[start..].rotate_right(rest);
    }
}
