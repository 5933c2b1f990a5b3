//! Tests of users and tokens in multi-member clusters: every member sees the changes that any
//! member has acknowledged.

use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::v3lockpb::LockRequest;
use kontiki_proto::v3lockpb::lock_client::LockClient;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{Options, Service, TlsFiles};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

use crate::common::{Running, unique_loopback_address};
use crate::single_member::{channel, with_timeout};

/// Repetitions of a write on one member and a read on the other, because the replication lag is
/// brief.
const REPETITIONS: usize = 20;

/// Starts `count` members and opens a channel to each. The leader comes first.
async fn members(
    directory: &tempfile::TempDir,
    count: usize,
    auth_token: &str,
) -> Vec<(Running, Channel)> {
    let addresses: Vec<_> =
        (0..count).map(|number| (format!("m{number}"), unique_loopback_address())).collect();
    let mut members = Vec::new();
    for (name, ip) in &addresses {
        let address = |port| SocketAddr::new(*ip, port);
        let mut options =
            Options::new(name, directory.path().join(name), address(2379), address(2380));
        options.initial_cluster = addresses
            .iter()
            .map(|(name, ip)| (name.clone(), format!("http://{ip}:2380")))
            .collect();
        options.auth_token = auth_token.to_owned();
        options.bcrypt_cost = 4;
        members.push(Running(Service::start(options).await.unwrap()));
    }
    for member in &members {
        with_timeout(member.ready()).await.unwrap();
    }
    let leader = members[0].leadership().borrow().leader_id;
    members.sort_by_key(|member| Some(member.member_id()) != leader);
    let mut connected = Vec::new();
    for member in members {
        let client_channel = channel(&member).await;
        connected.push((member, client_channel));
    }
    connected
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", MetadataValue::try_from(token).unwrap());
    request
}

async fn enable_auth(client_channel: &Channel) {
    let mut auth = AuthClient::new(client_channel.clone());
    let root = pb::AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    auth.user_add(root).await.unwrap();
    auth.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await.unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
        .await
        .unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

async fn token(client_channel: &Channel) -> String {
    let root = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    AuthClient::new(client_channel.clone()).authenticate(root).await.unwrap().into_inner().token
}

/// Opens a watch stream; returns its request sender and its responses.
async fn watches(
    client_channel: &Channel,
    token: &str,
) -> (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>) {
    let (sender, requests) = mpsc::channel(4);
    let responses = WatchClient::new(client_channel.clone())
        .watch(with_token(token, ReceiverStream::new(requests)))
        .await
        .unwrap();
    (sender, responses.into_inner())
}

async fn create_watch(
    (requests, responses): &mut (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>),
) -> pb::WatchResponse {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    requests
        .send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        .await
        .unwrap();
    with_timeout(responses.message()).await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_tokens_are_immediately_visible_on_other_members() {
    let directory = tempfile::tempdir().unwrap();
    let members = members(&directory, 2, "simple").await;
    let [(_, first), (_, second)] = members.as_slice() else { panic!("{}", members.len()) };
    let mut first_client = AuthClient::new(first.clone());
    let mut second_client = AuthClient::new(second.clone());
    for number in 0..REPETITIONS {
        let name = format!("u{number}");
        first_client
            .user_add(pb::AuthUserAddRequest {
                name: name.clone(),
                password: "p".into(),
                ..Default::default()
            })
            .await
            .unwrap();
        let listed =
            second_client.user_list(pb::AuthUserListRequest {}).await.unwrap().into_inner().users;
        assert!(listed.contains(&name), "{name} is not among {listed:?}");
    }
    enable_auth(first).await;
    for _ in 0..REPETITIONS {
        let token = token(first).await;
        let read = pb::RangeRequest { key: "k".into(), ..Default::default() };
        KvClient::new(second.clone()).range(with_token(&token, read)).await.unwrap();
    }
    for _ in 0..REPETITIONS {
        let created = create_watch(&mut watches(second, &token(first).await).await).await;
        assert!(created.created && !created.canceled, "{created:?}");
    }
    for _ in 0..REPETITIONS {
        let token = token(first).await;
        let renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 7 });
        let responses = LeaseClient::new(second.clone())
            .lease_keep_alive(with_token(&token, renewal))
            .await
            .unwrap();
        assert_eq!(
            with_timeout(responses.into_inner().message()).await.unwrap().unwrap().ttl,
            0,
            "there is no such lease"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_token_rejects_watch_but_keeps_stream_open() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let client_channel = channel(&member).await;
    enable_auth(&client_channel).await;
    let mut stream = watches(&client_channel, "letters.7").await;
    for _ in 0..2 {
        let rejected = create_watch(&mut stream).await;
        assert!(rejected.created && rejected.canceled && rejected.watch_id == -1, "{rejected:?}");
        // On this exact message, the Go client retries with a new token.
        assert_eq!(
            rejected.cancel_reason,
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auth_status_requires_admin_once_auth_is_enabled() {
    let directory = tempfile::tempdir().unwrap();
    let (_member, client_channel) = members(&directory, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(client_channel.clone());
    assert!(!auth.auth_status(pb::AuthStatusRequest {}).await.unwrap().into_inner().enabled);
    enable_auth(&client_channel).await;
    assert_eq!(
        auth.auth_status(pb::AuthStatusRequest {}).await.unwrap_err().message(),
        Error::UserEmpty.to_string()
    );
    let token = token(&client_channel).await;
    assert!(
        auth.auth_status(with_token(&token, pb::AuthStatusRequest {}))
            .await
            .unwrap()
            .into_inner()
            .enabled
    );
    let root = pb::AuthRoleGetRequest { role: "root".into() };
    let permitted = auth.role_get(with_token(&token, root)).await.unwrap().into_inner().perm;
    let [permission] = permitted.as_slice() else { panic!("{permitted:?}") };
    assert_eq!(
        (permission.perm_type, permission.key.as_ref(), permission.range_end.as_ref()),
        (2, &b""[..], &b"\0"[..])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jwt_with_old_auth_revision_allows_admin_requests_but_not_key_access() {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    std::fs::write(&key, "a secret of the members").unwrap();
    let auth_token = format!("jwt,sign-method=HS256,priv-key={}", key.display());
    let (_member, client_channel) = members(&directory, 1, &auth_token).await.remove(0);
    enable_auth(&client_channel).await;
    let token = token(&client_channel).await;
    for name in ["r", "s"] {
        let role = pb::AuthRoleAddRequest { name: name.into() };
        AuthClient::new(client_channel.clone()).role_add(with_token(&token, role)).await.unwrap();
    }
    let read = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let rejected = KvClient::new(client_channel).range(with_token(&token, read)).await.unwrap_err();
    assert_eq!(
        rejected.message(),
        Error::AuthOldRevision.to_string(),
        "key permissions may have changed since the token was issued"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serializable_read_with_stale_token_needs_no_quorum_after_auth_disable() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = members(&directory, 2, "simple").await;
    let (other, _) = members.remove(1);
    let (member, client_channel) = members.remove(0);
    enable_auth(&client_channel).await;
    let token = token(&client_channel).await;
    AuthClient::new(client_channel.clone())
        .auth_disable(with_token(&token, pb::AuthDisableRequest {}))
        .await
        .unwrap();
    let failed_requests = || {
        let mut registry = prometheus_client::registry::Registry::default();
        let mut text = String::new();
        member.register_metrics(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text.lines().find(|line| line.contains("slow_read_indexes_total ")).unwrap().to_owned()
    };
    let before = failed_requests();
    // Break the quorum.
    drop(other);
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    KvClient::new(client_channel).range(with_token(&token, read)).await.unwrap();
    assert_eq!(failed_requests(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_to_empty_password_disables_password_login() {
    let directory = tempfile::tempdir().unwrap();
    let (_member, client_channel) = members(&directory, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(client_channel.clone());
    let user = pb::AuthUserAddRequest {
        name: "u".into(),
        password: "p".into(),
        hashed_password: "x".into(),
        ..Default::default()
    };
    auth.user_add(user).await.unwrap();
    enable_auth(&client_channel).await;
    auth.authenticate(pb::AuthenticateRequest { name: "u".into(), password: "p".into() })
        .await
        .unwrap();
    let change = pb::AuthUserChangePasswordRequest { name: "u".into(), ..Default::default() };
    auth.user_change_password(with_token(&token(&client_channel).await, change)).await.unwrap();
    for password in ["", "p"] {
        let rejected = auth
            .authenticate(pb::AuthenticateRequest { name: "u".into(), password: password.into() })
            .await;
        assert_eq!(rejected.unwrap_err().message(), Error::AuthFailed.to_string());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_can_be_changed_by_supplying_a_hash() {
    // The bcrypt hash of `U*U`, in base64.
    const HASH: &str =
        "JDJiJDA1JENDQ0NDQ0NDQ0NDQ0NDQ0NDQ0NDQy5FNVlQTzlrbXl1Ukd5aDBYb3VRWWI0WU1KS3Z5T2VX";
    let directory = tempfile::tempdir().unwrap();
    let (_member, client_channel) = members(&directory, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(client_channel.clone());
    enable_auth(&client_channel).await;
    let token = token(&client_channel).await;
    let change = |hash: &str| {
        let name = "root".to_owned();
        let hashed_password = hash.to_owned();
        with_token(
            &token,
            pb::AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() },
        )
    };
    let login =
        |password: &str| pb::AuthenticateRequest { name: "root".into(), password: password.into() };
    assert_eq!(
        auth.user_change_password(change("$2a$")).await.unwrap_err().code(),
        tonic::Code::Unknown
    );
    auth.authenticate(login("secret")).await.unwrap();
    auth.user_change_password(change(HASH)).await.unwrap();
    auth.authenticate(login("U*U")).await.unwrap();
    assert_eq!(
        auth.authenticate(login("secret")).await.unwrap_err().message(),
        Error::AuthFailed.to_string()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_login_of_no_password_user_returns_specific_error() {
    let directory = tempfile::tempdir().unwrap();
    let (_member, client_channel) = members(&directory, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(client_channel.clone());
    let options = Some(kontiki_proto::authpb::UserAddOptions { no_password: true });
    auth.user_add(pb::AuthUserAddRequest { name: "u".into(), options, ..Default::default() })
        .await
        .unwrap();
    enable_auth(&client_channel).await;
    let rejected = auth
        .authenticate(pb::AuthenticateRequest { name: "u".into(), password: "p".into() })
        .await
        .unwrap_err();
    assert_eq!(
        rejected.message(),
        "auth: authentication failed, password was given for no password user"
    );
    assert_eq!(rejected.code(), tonic::Code::Unknown);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_relock_does_not_release_held_lock() {
    let directory = tempfile::tempdir().unwrap();
    let (_member, client_channel) = members(&directory, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(client_channel.clone());
    let mut locks = LockClient::new(client_channel.clone());
    let mut keys = KvClient::new(client_channel.clone());
    LeaseClient::new(client_channel.clone())
        .lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 7 })
        .await
        .unwrap();
    let jobs = || LockRequest { name: "jobs".into(), lease: 7 };
    let key = with_timeout(locks.lock(jobs())).await.unwrap().into_inner().key;
    // The user may access its own lock key but not read the queue.
    let perm = Some(kontiki_proto::authpb::Permission {
        perm_type: 2,
        key: key.clone(),
        ..Default::default()
    });
    auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await.unwrap();
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm })
        .await
        .unwrap();
    auth.user_add(pb::AuthUserAddRequest {
        name: "u".into(),
        password: "p".into(),
        ..Default::default()
    })
    .await
    .unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "u".into(), role: "r".into() })
        .await
        .unwrap();
    enable_auth(&client_channel).await;
    let login = auth
        .authenticate(pb::AuthenticateRequest { name: "u".into(), password: "p".into() })
        .await
        .unwrap()
        .into_inner();
    let rejected = with_timeout(locks.lock(with_token(&login.token, jobs()))).await.unwrap_err();
    assert_eq!(rejected.message(), Error::PermissionDenied.to_string());
    let root = token(&client_channel).await;
    let held = keys
        .range(with_token(&root, pb::RangeRequest { key, ..Default::default() }))
        .await
        .unwrap();
    assert_eq!(held.into_inner().count, 1);
}

/// Posts JSON to the gateway with this client certificate and returns the raw response.
async fn post(member: &Running, files: &TlsFiles, path: &str, body: &str) -> String {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(files.ca.as_ref().unwrap()).unwrap()).unwrap();
    let cert = CertificateDer::from_pem_file(&files.cert).unwrap();
    let key = PrivateKeyDer::from_pem_file(&files.key).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ));
    let config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let connector = tokio_rustls::TlsConnector::from(Arc::new(
        config.with_client_auth_cert(vec![cert], key).unwrap(),
    ));
    let stream = tokio::net::TcpStream::connect(member.client_address().to_string()).await.unwrap();
    let mut stream =
        connector.connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap();
    let length = body.len();
    let request = format!(
        "POST /v3/{path} HTTP/1.1\r\n\
         Host: a\r\n\
         Connection: close\r\n\
         Content-Length: {length}\r\n\
         \r\n\
         {body}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    let mut response = Vec::new();
    // The server may close the connection without a TLS `close_notify`.
    drop(with_timeout(stream.read_to_end(&mut response)).await);
    String::from_utf8(response).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_rejects_common_name_authentication() {
    let directory = tempfile::tempdir().unwrap();
    let files = crate::certificates::certificates(directory.path(), &["localhost"]);
    let secure = |options: &mut Options| {
        *options = options.clone().with_client_tls(files.clone());
        options.certificates_name_users = true;
        options.bcrypt_cost = 4;
    };
    let member = crate::single_member::member_with(&directory, secure).await;
    for (path, body) in [
        ("auth/user/add", r#"{"name":"root","password":"secret"}"#),
        ("auth/role/add", r#"{"name":"root"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/enable", "{}"),
    ] {
        let response = Box::pin(post(&member, &files, path, body)).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    }
    let response = Box::pin(post(&member, &files, "kv/range", r#"{"key":"aw=="}"#)).await;
    assert!(
        response.starts_with("HTTP/1.1 400")
            && response.contains("CommonName of client sending a request"),
        "{response}"
    );
}
