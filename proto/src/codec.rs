//! A gRPC codec that sizes each buffer to its message.
//!
//! tonic's default codec starts with 8 KB for every message sent or received. Most messages are
//! smaller, and a decoded message keeps its whole buffer alive as long as any of its byte fields
//! lives. A large message outgrows that buffer repeatedly and is copied each time.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// Initial buffer size, enough for most messages.
const SMALL_BYTES: usize = 512;
/// Messages of a stream are batched up to this size.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

/// A protobuf codec with buffers sized to each message. Encodes `T` and decodes `U`.
#[derive(Clone, Debug)]
pub struct FittingCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for FittingCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for FittingCodec<T, U>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = FittingEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        FittingEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(settings())
    }
}

fn settings() -> BufferSettings {
    BufferSettings::new(SMALL_BYTES, YIELD_THRESHOLD_BYTES)
}

/// Encodes `T`, reserving its encoded length in advance.
#[derive(Clone, Debug)]
pub struct FittingEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for FittingEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(item.encoded_len());
        item.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
