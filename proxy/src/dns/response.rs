//! Encodes DNS responses, for both UDP and TCP.

use std::sync::Arc;

use async_trait::async_trait;
use hickory_proto::{rr::Record, serialize::binary::BinEncoder};
use hickory_server::{
    net::NetError,
    server::{ResponseHandler, ResponseInfo},
    zone_handler::MessageResponse,
};
use parking_lot::Mutex;

/// A response handler that encodes into a shared buffer.
#[derive(Clone)]
pub struct ResponseBuffer {
    bytes: Arc<Mutex<Vec<u8>>>,
    bytes_max: u16,
}

impl ResponseBuffer {
    /// A response longer than `bytes_max` is truncated and gets the TC flag.
    #[must_use]
    pub fn new(bytes_max: u16) -> Self {
        Self { bytes: Arc::default(), bytes_max }
    }

    /// Takes the encoded response. Empty if none was written.
    #[must_use]
    pub fn take(&self) -> Vec<u8> {
        std::mem::take(&mut *self.bytes.lock())
    }
}

#[async_trait]
impl ResponseHandler for ResponseBuffer {
    async fn send_response<'a>(
        &mut self,
        response: MessageResponse<
            '_,
            'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
        >,
    ) -> Result<ResponseInfo, NetError> {
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_max_size(self.bytes_max);
        let info = response.destructive_emit(&mut encoder)?;
        // Remove the partial bytes of a record that did not fit, which strict clients reject as
        // malformed.
        encoder.trim();
        *self.bytes.lock() = bytes;
        Ok(info)
    }
}
