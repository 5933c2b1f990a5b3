//! Reading and writing the protobuf wire format.
//!
//! <https://protobuf.dev/programming-guides/encoding/>

use super::ProtobufError;

const VARINT: u8 = 0;
const FIXED64: u8 = 1;
const LENGTH: u8 = 2;

/// The raw value of one field.
pub(super) enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Reads a message's fields as pairs of field number and value.
pub(super) struct FieldReader<'a>(pub &'a [u8]);

impl<'a> FieldReader<'a> {
    fn varint(&mut self) -> Result<u64, ProtobufError> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let (first, rest) = self.0.split_first().ok_or(ProtobufError::Truncated)?;
            self.0 = rest;
            value |= u64::from(first & 0x7f) << shift;
            if first & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(ProtobufError::Truncated)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], ProtobufError> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(ProtobufError::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    pub(super) fn next(&mut self) -> Result<Option<(u32, WireValue<'a>)>, ProtobufError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let tag = self.varint()?;
        let number = u32::try_from(tag >> 3).map_err(|_| ProtobufError::Truncated)?;
        let wire = match tag & 7 {
            0 => WireValue::Number(self.varint()?),
            1 => WireValue::Number(u64::from_le_bytes(
                self.take(8)?.try_into().map_err(|_| ProtobufError::Truncated)?,
            )),
            2 => {
                let length =
                    usize::try_from(self.varint()?).map_err(|_| ProtobufError::Truncated)?;
                WireValue::Bytes(self.take(length)?)
            }
            5 => WireValue::Number(u64::from(u32::from_le_bytes(
                self.take(4)?.try_into().map_err(|_| ProtobufError::Truncated)?,
            ))),
            _ => return Err(ProtobufError::Illegal("a field".to_owned())),
        };
        Ok(Some((number, wire)))
    }

    /// Returns the last occurrence of a length-delimited field, or an empty slice if it is absent.
    pub(super) fn find_bytes(
        message: &'a [u8],
        field_number: u32,
    ) -> Result<&'a [u8], ProtobufError> {
        let mut reader = FieldReader(message);
        let mut found: &[u8] = &[];
        while let Some((number, wire)) = reader.next()? {
            if number == field_number
                && let WireValue::Bytes(bytes) = wire
            {
                found = bytes;
            }
        }
        Ok(found)
    }
}

fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

fn put_tag(bytes: &mut Vec<u8>, number: u32, wire: u8) {
    put_varint(bytes, u64::from(number) << 3 | u64::from(wire));
}

/// Writes a varint field. Negative int32 values are sign-extended to 64 bits.
pub(super) fn put_number(bytes: &mut Vec<u8>, number: u32, value: i64) {
    put_tag(bytes, number, VARINT);
    put_varint(bytes, value.cast_unsigned());
}

pub(super) fn put_double(bytes: &mut Vec<u8>, number: u32, value: f64) {
    put_tag(bytes, number, FIXED64);
    bytes.extend_from_slice(&value.to_le_bytes());
}

/// Writes the tag and length of a length-delimited field.
pub(super) fn put_tag_and_length(bytes: &mut Vec<u8>, number: u32, length: usize) {
    put_tag(bytes, number, LENGTH);
    put_varint(bytes, length as u64);
}

pub(super) fn put_bytes(bytes: &mut Vec<u8>, number: u32, content: &[u8]) {
    put_tag_and_length(bytes, number, content.len());
    bytes.extend_from_slice(content);
}

/// Writes an embedded message. Reserves one byte for the length, which suffices for most messages,
/// and shifts the content afterwards if more are needed.
pub(super) fn put_message<R>(
    bytes: &mut Vec<u8>,
    number: u32,
    write: impl FnOnce(&mut Vec<u8>) -> R,
) -> R {
    put_tag_and_length(bytes, number, 0);
    let start = bytes.len();
    let written = write(bytes);
    let end = bytes.len();
    let length = bytes.len() - start;
    if length < 0x80 {
        bytes[start - 1] = length as u8;
    } else {
        bytes[start - 1] = length as u8 | 0x80;
        put_varint(bytes, length as u64 >> 7);
        let extra_length_bytes = bytes.len() - end;
        bytes[start..].rotate_right(extra_length_bytes);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_message_has_correct_length_prefix() {
        for length in [0, 1, 127, 128, 129, 16_383, 16_384, 3 << 20] {
            let content: Vec<u8> = (0..length).map(|place| place as u8).collect();
            let mut bytes = vec![7];
            let mut expected = vec![7];
            put_message(&mut bytes, 20, |bytes| bytes.extend_from_slice(&content));
            put_bytes(&mut expected, 20, &content);
            assert!(bytes == expected, "{length} bytes");
        }
    }
}
