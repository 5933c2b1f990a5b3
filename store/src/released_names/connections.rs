//! The released names of renamed methods in [`crate::tls`] and [`crate::remote`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::sign::CertifiedKey;

use crate::remote::Remote;
use crate::tls::{ClientFiles, Connection, Connector, Dial, Io, ReloadingCert, TlsError, TlsFiles};

#[doc(hidden)]
impl Connection {
    #[must_use]
    pub fn clear(io: Box<dyn Io>) -> Self {
        Self::plaintext(io)
    }
}

#[doc(hidden)]
impl Connector {
    pub fn calling_from(
        files: Option<&TlsFiles>,
        address: Option<IpAddr>,
    ) -> Result<Self, TlsError> {
        Self::with_source_address(files, address)
    }

    #[must_use]
    pub fn over(dial: Arc<dyn Dial>) -> Self {
        Self::with_transport(dial)
    }
}

#[doc(hidden)]
impl ReloadingCert {
    #[must_use]
    pub fn now(&self) -> Arc<CertifiedKey> {
        self.current()
    }
}

#[doc(hidden)]
impl Remote {
    pub async fn follow_members(&self, interval: Duration, files: &ClientFiles) {
        self.sync_members(interval, files).await;
    }
}
