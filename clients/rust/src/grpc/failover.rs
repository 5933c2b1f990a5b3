//! The list of API servers and the connection that all calls share.
//!
//! Invariant: a server that has failed moves to the end of the list, so new calls try it last.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use rustls::sign::CertifiedKey;
use serde_json::Value;
use tokio_rustls::TlsConnector;

use super::{
    Config, Error,
    connection::{self, Connection, Endpoint},
};

/// Delay before also trying the next server while a connection attempt is still pending.
const CONNECT_STAGGER: Duration = Duration::from_millis(250);
/// The TLS server name verified for discovered servers. Only API server certificates contain it.
/// Verifying the IP address would not be enough, because the same CA signs kubelet certificates.
const API_SERVER_NAME: &str = "kubernetes.default.svc";

pub(super) struct Failover {
    tls: TlsConnector,
    configured: Vec<Endpoint>,
    state: Mutex<State>,
    /// Held while connecting, so that concurrent calls open one connection.
    connecting: tokio::sync::Mutex<()>,
}

struct State {
    /// In the order in which they are tried.
    endpoints: Vec<Endpoint>,
    connection: Option<Connection>,
    /// The last client certificate from a credential plugin.
    certificate: Option<Arc<CertifiedKey>>,
    has_connected: bool,
}

impl Failover {
    pub fn new(config: &Config) -> Result<Self, Error> {
        let parse = |url: &String| Endpoint::parse(url, &config.tls_server_name);
        let configured = config.servers.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        if configured.is_empty() {
            return Err(Error::Configuration("no API server is configured".to_owned()));
        }
        let state = Mutex::new(State {
            endpoints: configured.clone(),
            connection: None,
            certificate: None,
            has_connected: false,
        });
        Ok(Self {
            tls: connection::tls_connector(config)?,
            configured,
            state,
            connecting: tokio::sync::Mutex::new(()),
        })
    }

    pub fn has_connected(&self) -> bool {
        self.state.lock().has_connected
    }

    pub fn urls(&self) -> Vec<String> {
        self.state.lock().endpoints.iter().map(|endpoint| endpoint.url.clone()).collect()
    }

    /// Returns the shared connection. If there is none, connects to the first reachable server.
    pub async fn connection(&self) -> Result<Connection, Error> {
        let current =
            || self.state.lock().connection.clone().filter(|connection| !connection.is_closed());
        if let Some(connection) = current() {
            return Ok(connection);
        }
        let _connecting = self.connecting.lock().await;
        if let Some(connection) = current() {
            return Ok(connection);
        }
        let endpoints = self.state.lock().endpoints.clone();
        let connection = Box::pin(self.connect_to_any(endpoints)).await?;
        let mut state = self.state.lock();
        state.connection = Some(connection.clone());
        state.has_connected = true;
        Ok(connection)
    }

    /// Returns the first connection that succeeds. If all fail, returns the error for a configured
    /// server, because the user may not recognize a discovered address.
    async fn connect_to_any(&self, endpoints: Vec<Endpoint>) -> Result<Connection, Error> {
        let open = |endpoint: Endpoint| async move {
            (self.configured.contains(&endpoint), Connection::open(endpoint, &self.tls).await)
        };
        let mut untried = endpoints.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failure = None;
        loop {
            attempts.extend(untried.next().map(open));
            match tokio::time::timeout(CONNECT_STAGGER, attempts.next()).await {
                Ok(Some((_, Ok(connection)))) => return Ok(connection),
                Ok(Some((true, Err(error)))) => failure = failure.or(Some(error)),
                Ok(Some((false, Err(_)))) | Err(_) => {}
                Ok(None) => {
                    return Err(failure.unwrap_or(Error::Configuration(
                        "no API server is configured".to_owned(),
                    )));
                }
            }
        }
    }

    /// Drops the shared connection if the client certificate has changed, because a connection
    /// keeps that of its handshake.
    pub fn set_certificate(&self, certificate: Option<Arc<CertifiedKey>>) {
        let mut state = self.state.lock();
        if state.certificate.as_ref().map(|old| &old.cert)
            != certificate.as_ref().map(|new| &new.cert)
        {
            state.connection = None;
            state.certificate = certificate;
        }
    }

    /// Drops the shared connection and moves its server to the end of the list, unless `failed` is
    /// not the current connection. Open streams keep using the old connection.
    pub fn demote(&self, failed: &Arc<Endpoint>) {
        let mut state = self.state.lock();
        if state
            .connection
            .take_if(|connection| Arc::ptr_eq(&connection.endpoint, failed))
            .is_some()
        {
            state.endpoints.sort_by_key(|endpoint| endpoint.url == failed.url);
        }
    }

    /// Replaces the discovered servers with those in the EndpointSlice of the `kubernetes` Service.
    pub fn set_discovered(&self, slice: &Value) {
        let port = slice["ports"][0]["port"].to_string();
        let addresses = slice["endpoints"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|endpoint| endpoint["addresses"][0].as_str());
        let discovered: Vec<_> = addresses
            .filter_map(|address| {
                Endpoint::parse(&connection::url(address, &port), API_SERVER_NAME).ok()
            })
            .filter(|endpoint| {
                self.configured.iter().all(|configured| configured.origin != endpoint.origin)
            })
            .collect();
        let endpoints = &mut self.state.lock().endpoints;
        endpoints
            .retain(|endpoint| self.configured.contains(endpoint) || discovered.contains(endpoint));
        for endpoint in discovered {
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
    }
}
