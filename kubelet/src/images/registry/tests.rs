//! The registry protocol against mock servers: authentication, redirects, retries, TLS and proxies.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::{RootCertStore, ServerConfig, crypto::ring, server::WebPkiClientVerifier};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest, Sha512};

use super::mock::{Call, Image, Node, Reply, Server, closed_port};
use crate::runtime::RegistryAuth;

fn basic(login: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(login))
}

fn basic_challenge() -> Reply {
    Reply::status(401).header("www-authenticate", "Basic realm=\"r\"")
}

/// Starts a registry with token authentication. `accepts` approves a token request or returns the
/// error status.
async fn with_tokens(image: &Image, accepts: fn(&Call) -> Result<(), u16>) -> Server {
    let registry = move |call: &Call, reply| match call.name() {
        "token" => accepts(call)
            .map_or_else(Reply::status, |()| Reply::ok(r#"{"token": "", "access_token": "t"}"#)),
        _ if call.header("authorization") == "Bearer t" => reply,
        _ => call.bearer_challenge(),
    };
    image.serve(registry).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_password_is_exchanged_for_one_token() {
    let image = Image::new(&["a", "b", "c"]);
    let server = with_tokens(&image, |call| {
        (call.header("authorization") == basic("u:p")).then_some(()).ok_or(401)
    })
    .await;
    assert_eq!(
        Node::new("").pull(&server.host, Some(&RegistryAuth::login("u", "p"))).await,
        Ok(image.id)
    );
    assert_eq!(server.calls("")[0].header("authorization"), "");
    let targets: Vec<_> = server.calls("/token").into_iter().map(|call| call.target).collect();
    assert_eq!(targets, ["/token?a=b&service=s&scope=extra&scope=repository%3Ateam%2Fapp%3Apull"]);
    let error = Node::new("")
        .pull(&server.host, Some(&RegistryAuth::login("u", "wrong")))
        .await
        .unwrap_err();
    assert!(error.ends_with("/token: 401 Unauthorized"), "{error}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn every_kind_of_configured_credentials_works() {
    let image = Image::new(&["a"]);
    let oauth_only = |call: &Call| match call.body.split("&service=s&scope=extra+repository").next()
    {
        Some(
            "grant_type=refresh_token&refresh_token=i%2Bd"
            | "grant_type=password&username=u&password=p",
        ) => Ok(()),
        _ => Err(if call.method == "GET" { 405 } else { 401 }),
    };
    let server = with_tokens(&image, oauth_only).await;
    for auth in [
        "{identity_token: i+d}",
        "{username: u, identitytoken: i+d}",
        "{password: i+d}",
        "{auth: dTpw}",
        "{token: t}",
    ] {
        let node = Node::new(&format!("configs: {{\"{}\": {{auth: {auth}}}}}", server.host));
        assert_eq!(node.pull(&server.host, None).await.as_ref(), Ok(&image.id), "{auth}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_token_that_expires_during_a_pull_is_replaced() {
    let image = Image::new(&["a", "b", "c"]);
    let valid = AtomicUsize::new(0);
    let registry = move |call: &Call, reply| match call.name() {
        "token" => Reply::ok(format!(r#"{{"token": "{}"}}"#, valid.load(Ordering::Relaxed))),
        _ if call.header("authorization")
            != format!("Bearer {}", valid.load(Ordering::Relaxed)) =>
        {
            call.bearer_challenge()
        }
        _ => {
            // Expire the first token after the first blob request, which fetches the image
            // configuration.
            valid.store(call.target.contains("/blobs/").into(), Ordering::Relaxed);
            reply
        }
    };
    let server = image.serve(registry).await;
    assert_eq!(Node::new("").pull(&server.host, None).await, Ok(image.id));
    assert_eq!(server.calls("/token").len(), 2, "concurrent downloads share the new token");
}

#[tokio::test]
#[ignore = "needs root"]
async fn credentials_are_sent_after_anonymous_403_or_404() {
    let image = Image::new(&["a"]);
    for (status, message) in [(403, "403 Forbidden"), (404, "not found")] {
        let registry = move |call: &Call, reply| match call.header("authorization") {
            authorization if authorization == basic("u:p") => reply,
            "" if call.target != "/v2/" => Reply::status(status),
            _ => basic_challenge(),
        };
        let server = image.serve(registry).await;
        assert!(
            Node::new("").pull(&server.host, Some(&RegistryAuth::login("u", "p"))).await.is_ok()
        );
        for auth in [None, Some(RegistryAuth::login("u", "wrong"))] {
            let error = Node::new("").pull(&server.host, auth.as_ref()).await.unwrap_err();
            assert!(error.ends_with(message), "{error}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn redirects_do_not_carry_credentials_to_another_origin() {
    let image = Image::new(&["a"]);
    let anonymous = with_tokens(&image, |call| {
        call.header("authorization").is_empty().then_some(()).ok_or(400)
    })
    .await;
    let private = Server::start(|_| basic_challenge()).await;
    for (storage, succeeds) in [(anonymous, true), (private, false)] {
        let host = storage.host.clone();
        let registry = move |call: &Call| match call.header("authorization") {
            "" => basic_challenge(),
            _ => Reply::status(307)
                .header("location", &format!("http://{host}/{}?signature=secret", call.name())),
        };
        let server = Server::start(registry).await;
        let pulled = Node::new("configs: {'*': {auth: {username: u, password: p}}}")
            .pull(&server.host, None)
            .await;
        assert_eq!(pulled.is_ok(), succeeds, "{pulled:?}");
        assert!(!format!("{pulled:?}").contains("secret"), "{pulled:?}");
        assert!(!storage.calls("").is_empty());
        assert!(
            storage.calls("").iter().all(|call| !call.header("authorization").starts_with("Basic"))
        );
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_rate_limited_request_waits_for_retry_after() {
    let image = Image::new(&["a"]);
    let first = OnceLock::new();
    let registry = move |_: &Call, reply| match first.get_or_init(Instant::now).elapsed()
        < Duration::from_secs(1)
    {
        true => Reply::status(429).header("retry-after", "1"),
        false => reply,
    };
    let server = image.serve(registry).await;
    assert_eq!(Node::new("").pull(&server.host, None).await, Ok(image.id));
    assert_eq!(server.calls("/manifests/1").len(), 2);
    let exhausted = Server::start(|_| Reply::status(429).header("retry-after", "21600")).await;
    let error = Node::new("").pull(&exhausted.host, None).await.unwrap_err();
    assert!(
        error.ends_with("429 Too Many Requests (Retry-After: 21600)")
            && exhausted.calls("").len() == 1,
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_broken_download_resumes() {
    let image = Image::new(&["a"]);
    for (range_support, expected) in [
        (206, &["", "bytes=700-", "bytes=1400-"][..]),
        (200, &["", "bytes=700-"]),
        (416, &["", "bytes=700-", ""]),
        (503, &["", "bytes=700-", "bytes=700-"]),
    ] {
        let layer = image.layers[0].clone();
        let bytes = image.files[&image.layers[0]].clone();
        let registry = move |call: &Call, reply| match (range_support, call.repeats) {
            _ if call.name() != layer => reply,
            (206, _) | (_, 0) => Reply { truncate_at: Some(700), ..reply },
            (200, _) => Reply::ok(bytes.clone()),
            (status, 1) => Reply::status(status),
            _ => reply,
        };
        let server = image.serve(registry).await;
        assert_eq!(
            Node::new("").pull(&server.host, None).await.as_ref(),
            Ok(&image.id),
            "{range_support}"
        );
        let calls = server.calls(&image.layers[0]);
        assert_eq!(calls.iter().map(|call| call.header("range")).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn blobs_may_be_named_by_sha512() {
    let plain = Image::new(&["a"]);
    let layer = &plain.files[&plain.layers[0]];
    for (hashed, succeeds) in [(layer.as_slice(), true), (b"other", false)] {
        let digest = format!("sha512:{}", hex::encode(Sha512::digest(hashed)));
        let mut image = Image::with_manifest_edit(&["a"], |manifest| {
            manifest["layers"][0]["digest"] = digest.clone().into();
        });
        image.files.insert(digest, layer.clone());
        let server = image.serve(|_, reply| reply).await;
        assert_eq!(Node::new("").pull(&server.host, None).await.is_ok(), succeeds);
    }
}

#[tokio::test]
async fn responses_and_redirects_are_bounded() {
    let endless = |status| Reply { is_endless: true, ..Reply::status(status) };
    let tokens = move |call: &Call| {
        if call.name() == "token" { endless(200) } else { call.bearer_challenge() }
    };
    for (server, message) in [
        (Server::start(move |_| endless(200)).await, "has more than"),
        (Server::start(move |_| endless(403)).await, "403 Forbidden"),
        (Server::start(tokens).await, "has more than"),
        (Server::start(|_| Reply::status(302).header("location", "/again")).await, "10 redirects"),
    ] {
        let error = Node::new("").pull(&server.host, None).await.unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}

#[tokio::test]
async fn invalid_or_unsupported_manifests_produce_descriptive_errors() {
    let other = r#"{"manifests": [{"digest": "sha256:0", "size": 1, "platform": {"os": "windows", "architecture": "amd64"}}]}"#;
    for (manifest, message) in [
        (other, "the image has [windows/amd64]"),
        (r#"{"manifests": [{"digest": "latest", "size": 1}]}"#, "manifest latest has the digest"),
        (r#"{"schemaVersion": 1, "fsLayers": []}"#, "schema 1"),
        ("<html>", "invalid manifest"),
    ] {
        let server = Server::start(move |_| Reply::ok(manifest)).await;
        let error = Node::new("").pull(&server.host, None).await.unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn plain_http_pull_from_localhost_goes_through_image_proxy() {
    let image = Image::new(&["a"]);
    let (_socket, closed) = closed_port();
    let proxy = image.serve(|_, reply| reply).await;
    let host = closed.replace("127.0.0.1", "localhost");
    let mut node = Node::new("");
    node.puller
        .set_proxies(super::Proxies::new(Some(&format!("http://u:p%40@{}", proxy.host)), |_| None));
    assert_eq!(node.pull(&host, None).await, Ok(image.id));
    for call in proxy.calls("") {
        assert!(call.target.starts_with(&format!("http://{host}/v2/team/app/")), "{call:?}");
        assert_eq!(
            (call.header("proxy-authorization"), call.header("authorization")),
            (basic("u:p@").as_str(), "")
        );
    }
}

/// A self-signed CA, as `openssl req -x509` creates it.
fn new_ca(name: &str, expired: bool) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(if expired { 2001 } else { 4000 }, 1, 1);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

async fn tls_registry(
    certificate: &CertificateDer<'static>,
    key: &KeyPair,
    client_ca: Option<&CertificateDer<'static>>,
) -> Server {
    let provider = Arc::new(ring::default_provider());
    let clients = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| {
        let mut roots = RootCertStore::empty();
        roots.add(ca.clone()).unwrap();
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
            .build()
            .unwrap()
    });
    let builder = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let config = builder
        .with_client_cert_verifier(clients)
        .with_single_cert(vec![certificate.clone()], key)
        .unwrap();
    let image = Image::new(&["a"]);
    Server::start_with(Some(config), move |call| image.reply(call)).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn tls_settings_are_honoured() {
    let ca = new_ca("127.0.0.1", false);
    let misnamed = new_ca("other.test", false);
    let expired = new_ca("127.0.0.1", true);
    let key = KeyPair::generate().unwrap();
    let mut leaf = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    leaf.distinguished_name.push(rcgen::DnType::CommonName, "leaf");
    let leaf = leaf.signed_by(&key, &ca).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let files = [
        ("ca", ca.pem()),
        ("misnamed", misnamed.pem()),
        ("expired", expired.pem()),
        ("leaf", leaf.pem()),
    ];
    for (name, pem) in files.into_iter().chain([("key", key.serialize_pem())]) {
        std::fs::write(directory.path().join(name), pem).unwrap();
    }
    let signed = tls_registry(leaf.der(), &key, None).await;
    let mutual = tls_registry(leaf.der(), &key, Some(ca.der())).await;
    let (_socket, upstream) = closed_port();
    for (server, tls, expected) in [
        (&signed, "", Some("UnknownIssuer")),
        (&signed, "ca_file: @ca", None),
        (&signed, "ca_file: @misnamed", Some("invalid peer certificate")),
        (&signed, "insecure_skip_verify: true", None),
        (&mutual, "ca_file: @ca", Some("failed")),
        (&mutual, "ca_file: @ca, cert_file: @leaf, key_file: @key", None),
        (&tls_registry(ca.der(), ca.key(), None).await, "ca_file: @ca", None),
        (
            &tls_registry(misnamed.der(), misnamed.key(), None).await,
            "ca_file: @misnamed",
            Some("not valid for name"),
        ),
        (
            &tls_registry(expired.der(), expired.key(), None).await,
            "ca_file: @expired",
            Some("Expired"),
        ),
    ] {
        let host = &server.host;
        let tls = tls.replace('@', &format!("{}/", directory.path().display()));
        let node = Node::new(&format!(
            "mirrors: {{'*': {{endpoint: ['https://{host}']}}}}\n\
             configs: {{'{host}': {{tls: {{{tls}}}}}}}"
        ));
        match (node.pull(&upstream, None).await, expected) {
            (Err(error), Some(expected)) => assert!(error.contains(expected), "{tls}: {error}"),
            (pulled, _) => assert_eq!(pulled.is_ok(), expected.is_none(), "{tls}: {pulled:?}"),
        }
    }
    assert_eq!(
        Node::new("").pull(&signed.host, None).await.err(),
        None,
        "a loopback registry needs no configuration"
    );
}
