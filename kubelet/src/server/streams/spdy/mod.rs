//! SPDY/3.1 as Kubernetes clients use it for exec and port forwarding: multiple streams over one upgraded connection.
//!
//! Yields the streams that the client opens, each with its headers, its incoming data and a sender. There is no flow control:
//! neither kubectl nor client-go ever waits for a window.
//! Invariant: a stream's data is sent in order, and nothing is sent after its end.

mod connection;
mod frame;
mod headers;

pub use self::connection::{Sender, Stream, serve};
#[cfg(test)]
pub use self::frame::Frame;
