//! Identifies a connection's client by its certificate, and detects when its expiry, a revocation
//! or a change of the CAs alters the result.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::revocation::Revocations;
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::sync::watch;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::auth::{
    Peer,
    certificate::{ReloadingTls, Tls},
    streams,
};

/// Publishes each reloaded TLS configuration to the open connections.
#[derive(Clone)]
pub(super) struct TlsSource {
    files: Arc<ReloadingTls>,
    current: watch::Sender<Tls>,
}

impl TlsSource {
    pub(super) fn new(files: Arc<ReloadingTls>) -> Self {
        Self { current: watch::Sender::new(files.current()), files }
    }

    /// Reloads the CA files if they have changed.
    pub(super) fn refresh(&self) {
        self.current.send_if_modified(|current| {
            let previous = std::mem::replace(current, self.files.current());
            !Arc::ptr_eq(&previous.config, &current.config)
        });
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Tls> {
        self.refresh();
        self.current.subscribe()
    }
}

/// The common name and `notBefore` of a leaf certificate, unverified.
struct Subject {
    common_name: String,
    not_before: Timestamp,
}

/// The certificate chain from a connection's handshake, which may be empty.
pub(super) struct ClientIdentity {
    chain: Vec<CertificateDer<'static>>,
    subject: Option<Subject>,
    connected_at: UnixTime,
    tls: watch::Receiver<Tls>,
    revocations: watch::Receiver<Revocations>,
    /// The subject's entry in `revocations` at the last verification.
    revocation_cutoff: Option<Timestamp>,
}

impl ClientIdentity {
    pub(super) fn new(
        chain: Vec<CertificateDer<'static>>,
        connected_at: UnixTime,
        tls: watch::Receiver<Tls>,
        revocations: watch::Receiver<Revocations>,
    ) -> Self {
        Self {
            subject: chain.first().and_then(subject),
            chain,
            connected_at,
            tls,
            revocations,
            revocation_cutoff: None,
        }
    }

    fn earliest_not_before(&self) -> Option<Timestamp> {
        self.revocations.borrow().earliest_not_before(&self.subject.as_ref()?.common_name)
    }

    /// Verifies the chain against the current CAs and revocations. A revoked certificate counts as
    /// an untrusted one.
    pub(super) fn verify(&mut self) -> Peer {
        self.revocation_cutoff = self.earliest_not_before();
        let clients = self.tls.borrow().client_verifier.clone();
        match self.subject.as_ref().map(|subject| subject.not_before).zip(self.revocation_cutoff) {
            Some((not_before, earliest)) if not_before < earliest => Peer {
                user: None,
                is_untrusted: true,
                ..clients.peer(&self.chain, self.connected_at)
            },
            // The issuer could not backdate this certificate, and its clock may be ahead of this
            // server's.
            Some((not_before, earliest)) if not_before == earliest => {
                let seconds = self
                    .connected_at
                    .as_secs()
                    .max(u64::try_from(not_before.as_second()).unwrap_or_default());
                clients.peer(&self.chain, UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
            }
            _ => clients.peer(&self.chain, self.connected_at),
        }
    }

    /// Waits until [`Self::verify`] returns something other than `peer`, or until the certificate
    /// that identifies `peer` expires.
    pub(super) async fn changed(mut self, peer: Peer) {
        // A certificate that identifies nobody opened no stream: the requests beside it use tokens.
        let expiry = peer.expires_at.filter(|_| peer.user.is_some() || peer.is_front_proxy);
        while !self.chain.is_empty() {
            let has_new_cas = tokio::select! {
                Ok(()) = self.tls.changed() => true,
                Ok(()) = self.revocations.changed() => false,
                () = streams::sleep_until(expiry) => return,
            };
            if (has_new_cas || self.earliest_not_before() != self.revocation_cutoff)
                && self.verify() != peer
            {
                return;
            }
        }
        std::future::pending::<()>().await;
    }
}

fn subject(leaf: &CertificateDer<'_>) -> Option<Subject> {
    let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?.to_owned();
    let not_before =
        Timestamp::from_second(parsed.validity().not_before.timestamp()).unwrap_or(Timestamp::MIN);
    Some(Subject { common_name: name, not_before })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use kontiki_api::revocation::Revocation;
    use rustls_pki_types::pem::PemObject;

    use super::*;
    use crate::{
        auth::certificate::{ServingOptions, server_config},
        testing::extension::TestCa,
    };

    fn tls_with_ca(pem: &str) -> Tls {
        let resolver = Arc::new(rustls::server::ResolvesServerCertUsingSni::new());
        server_config(
            Some(pem.as_bytes()),
            None,
            &ServingOptions { resolver, only_tls13: false, cipher_suites: Vec::new() },
        )
        .unwrap()
    }

    #[tokio::test]
    async fn identity_ends_when_its_certificate_expires() {
        let ca = TestCa::new();
        let revocations = watch::Sender::new(Revocations::default());
        for (trusted, ends) in [(&ca, true), (&TestCa::new(), false)] {
            let tls = watch::Sender::new(tls_with_ca(&trusted.certificate));
            let chain =
                vec![CertificateDer::from_pem_slice(&ca.sign("carol", &[]).certificate).unwrap()];
            let mut identity = ClientIdentity::new(
                chain,
                UnixTime::now(),
                tls.subscribe(),
                revocations.subscribe(),
            );
            let peer = Peer { expires_at: Some(Timestamp::UNIX_EPOCH), ..identity.verify() };
            assert_eq!(identity.changed(peer).now_or_never().is_some(), ends);
        }
    }

    #[tokio::test]
    async fn identity_ends_with_its_revocation_or_its_ca() {
        let ca = TestCa::new();
        let next_ca = TestCa::new();
        let tls = watch::Sender::new(tls_with_ca(&ca.certificate));
        let revocations = watch::Sender::new(Revocations::default());
        let connect = |user: &str, time: UnixTime| {
            let chain =
                vec![CertificateDer::from_pem_slice(&ca.sign(user, &[]).certificate).unwrap()];
            ClientIdentity::new(chain, time, tls.subscribe(), revocations.subscribe())
        };
        let [mut carol, mut dave] = ["carol", "dave"].map(|user| {
            let mut identity = connect(user, UnixTime::now());
            let peer = identity.verify();
            assert!(peer.user.is_some());
            Box::pin(identity.changed(peer))
        });
        revocations.send_modify(|revocations| {
            revocations.insert(Revocation::new("carol", None, Timestamp::now()));
        });
        assert!(carol.as_mut().now_or_never().is_some());
        let rejected = connect("carol", UnixTime::now()).verify();
        assert!(rejected.user.is_none() && rejected.is_untrusted);

        let mut early = connect("erin", UnixTime::since_unix_epoch(Duration::ZERO));
        assert!(early.verify().user.is_none(), "the certificate is not valid yet");
        let cutoff =
            early.subject.as_ref().unwrap().not_before - jiff::SignedDuration::from_secs(1);
        revocations
            .send_modify(|revocations| revocations.insert(Revocation::new("erin", None, cutoff)));
        assert!(
            early.verify().user.is_some(),
            "a replacement works on a server whose clock is behind"
        );

        tls.send_replace(tls_with_ca(&format!("{}{}", ca.certificate, next_ca.certificate)));
        assert!(dave.as_mut().now_or_never().is_none());
        tls.send_replace(tls_with_ca(&next_ca.certificate));
        assert!(dave.as_mut().now_or_never().is_some());
    }
}
