//! Walks the fields of an encoded protobuf message, to learn what decoding it would cost.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// Returns the number of each field, with its payload if it is length-delimited. Ends at a malformed
/// field, where a decoder fails too.
pub fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, Option<&[u8]>)> {
    std::iter::from_fn(move || {
        // prost allocates its errors.
        message.first()?;
        let (number, wire_type) = decode_key(&mut message).ok()?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
            return Some((number, None));
        }
        let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
        Some((number, Some(message.split_off(..length)?)))
    })
}
