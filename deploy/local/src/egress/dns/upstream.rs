//! Forwards a query, unchanged, to the host's nameservers.
//!
//! The cluster DNS times out after two seconds, so the next nameserver is queried without waiting
//! for the previous query to time out.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep, timeout},
};

/// Delay before the next nameserver is queried in parallel.
const FAILOVER_DELAY: Duration = Duration::from_millis(750);
/// Timeout after which a nameserver counts as unresponsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an unresponsive nameserver stays at the end of the query order.
const DEMOTION_DURATION: Duration = Duration::from_secs(15);
const HEADER_BYTES: usize = 12;
/// Response codes after which the C library tries the next nameserver: SERVFAIL, NOTIMP and
/// REFUSED.
const FAILURE_CODES: [u8; 3] = [2, 4, 5];

/// A query is forwarded over the transport that it arrived on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Tracks which nameservers are unresponsive.
#[derive(Default)]
pub struct Upstream {
    demoted_until: Arc<Mutex<HashMap<SocketAddr, Instant>>>,
}

impl Upstream {
    /// Returns the first usable response, or else the last failure response. `permit` is held while
    /// any socket is open.
    pub async fn forward(
        &self,
        nameservers: &[SocketAddr],
        query: &[u8],
        transport: Transport,
        permit: Arc<OwnedSemaphorePermit>,
    ) -> Option<Vec<u8>> {
        let mut untried = self.responsive_first(nameservers, Instant::now()).into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failure = None;
        loop {
            if let Some(nameserver) = untried.next() {
                let query = query.to_vec();
                let demoted_until = Arc::clone(&self.demoted_until);
                let permit = Arc::clone(&permit);
                // Spawn a task, so that this attempt continues even if another nameserver responds
                // first. Its result distinguishes a slow nameserver from a dead one.
                attempts.push(tokio::spawn(async move {
                    let result =
                        timeout(RESPONSE_TIMEOUT, exchange(nameserver, &query, transport)).await;
                    drop(permit);
                    match result {
                        Ok(_) => demoted_until.lock().remove(&nameserver),
                        Err(_) => demoted_until
                            .lock()
                            .insert(nameserver, Instant::now() + DEMOTION_DURATION),
                    };
                    result?
                }));
            }
            tokio::select! {
                () = sleep(FAILOVER_DELAY), if untried.len() > 0 => {}
                finished = attempts.next() => match finished {
                    Some(Ok(Ok(response))) if FAILURE_CODES.contains(&(response[3] & 0x0f)) => failure = Some(response),
                    Some(Ok(Ok(response))) => return Some(response),
                    Some(_) => {}
                    None => return failure,
                },
            }
        }
    }

    fn responsive_first(&self, nameservers: &[SocketAddr], now: Instant) -> Vec<SocketAddr> {
        let mut demoted = self.demoted_until.lock();
        demoted.retain(|_, until| *until > now);
        let mut responsive_first = nameservers.to_vec();
        responsive_first.sort_by_key(|nameserver| demoted.contains_key(nameserver));
        responsive_first
    }
}

/// Sends a query to one nameserver. The returned response contains at least a complete DNS header.
async fn exchange(
    nameserver: SocketAddr,
    query: &[u8],
    transport: Transport,
) -> io::Result<Vec<u8>> {
    let is_response =
        |message: &[u8]| message.len() >= HEADER_BYTES && message.get(..2) == query.get(..2);
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(nameserver).await?;
        write_message(&mut stream, query).await?;
        let response = read_message(&mut stream).await?;
        return if is_response(&response) {
            Ok(response)
        } else {
            Err(io::ErrorKind::InvalidData.into())
        };
    }
    let wildcard: IpAddr = if nameserver.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((wildcard, 0)).await?;
    socket.connect(nameserver).await?;
    socket.send(query).await?;
    let mut response = Vec::with_capacity(u16::MAX.into());
    while !is_response(&response) {
        response.clear();
        socket.recv_buf(&mut response).await?;
    }
    Ok(response)
}

/// Reads a length-prefixed DNS message.
pub async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes a length-prefixed DNS message.
pub async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    const NXDOMAIN: u8 = 3;
    const REFUSED: u8 = 5;

    /// Starts a nameserver that responds to every query with `code`, or never responds if `code` is
    /// `None`.
    async fn nameserver(code: Option<u8>) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut message = [0; HEADER_BYTES];
            while let Ok((_, client)) = socket.recv_from(&mut message).await {
                let Some(code) = code else { continue };
                message[3] = code;
                socket.send_to(&message, client).await.unwrap();
            }
        });
        address
    }

    async fn response_code(upstream: &Upstream, nameservers: &[SocketAddr]) -> Option<u8> {
        let permit = Arc::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
        upstream
            .forward(nameservers, &[7; HEADER_BYTES], Transport::Udp, permit)
            .await
            .map(|response| response[3])
    }

    #[tokio::test]
    async fn a_failing_nameserver_is_skipped_but_nxdomain_is_final() {
        let unresponsive = nameserver(None).await;
        let refusing = nameserver(Some(REFUSED)).await;
        let unknown = nameserver(Some(NXDOMAIN)).await;
        let good = nameserver(Some(0)).await;
        let upstream = Upstream::default();
        assert_eq!(response_code(&upstream, &[unresponsive, refusing, good]).await, Some(0));
        assert_eq!(response_code(&upstream, &[unknown, good]).await, Some(NXDOMAIN));
        assert_eq!(response_code(&upstream, &[refusing]).await, Some(REFUSED));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_nameserver_is_queried_last_for_a_while() {
        let unresponsive = nameserver(None).await;
        let other = nameserver(None).await;
        let upstream = Upstream::default();
        assert_eq!(response_code(&upstream, &[unresponsive]).await, None);
        assert_eq!(
            upstream.responsive_first(&[unresponsive, other], Instant::now()),
            [other, unresponsive]
        );
        assert_eq!(
            upstream.responsive_first(&[unresponsive, other], Instant::now() + DEMOTION_DURATION),
            [unresponsive, other]
        );
    }
}
