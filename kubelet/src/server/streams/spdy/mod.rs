//! SPDY/3.1 as Kubernetes clients use it for exec and port forwarding: multiple streams over one
//! upgraded connection.
//!
//! Yields the streams that the client opens, each with its headers, its incoming data and a sender.
//! There is no flow control: neither kubectl nor client-go ever waits for a window.
//! [`Client`] is the other side, for the streaming server of a CRI runtime.
//! Invariant: a stream's data is sent in order, and nothing is sent after its end.

mod client;
mod connection;
mod frame;
pub mod fuzz;
mod headers;

#[cfg(test)]
pub use self::frame::Frame;
pub use self::{
    client::{Client, ClientStream},
    connection::{Sender, Stream, serve},
    headers::Headers,
};
