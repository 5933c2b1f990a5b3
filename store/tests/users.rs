//! What clients see of users and their tokens where there are several members: each knows what any of them has acknowledged.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{Options, Service};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Streaming};

mod common;
use common::{Running, own_address};
#[path = "common/alone.rs"]
mod alone;
use alone::{channel, within};

/// How often something is done through one member and looked at through the other: a member is behind for a moment only.
const TIMES: usize = 20;

/// So many members, and a way to each; the one that leads comes first.
async fn members(folder: &tempfile::TempDir, count: usize, auth_token: &str) -> Vec<(Running, Channel)> {
    let places: Vec<_> = (0..count).map(|number| (format!("m{number}"), own_address())).collect();
    let mut members = Vec::new();
    for (name, ip) in &places {
        let at = |port| SocketAddr::new(*ip, port);
        let mut options = Options::new(name, folder.path().join(name), at(2379), at(2380));
        options.initial_cluster = places.iter().map(|(name, ip)| (name.clone(), format!("http://{ip}:2380"))).collect();
        options.auth_token = auth_token.to_owned();
        options.bcrypt_cost = 4;
        members.push(Running(Service::start(options).await.unwrap()));
    }
    for member in &members {
        within(member.ready()).await.unwrap();
    }
    let leader = members[0].leadership().borrow().leader_id;
    members.sort_by_key(|member| Some(member.member_id()) != leader);
    let mut ways = Vec::new();
    for member in members {
        let way = channel(&member).await;
        ways.push((member, way));
    }
    ways
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", MetadataValue::try_from(token).unwrap());
    request
}

async fn begin_users(way: &Channel) {
    let mut auth = AuthClient::new(way.clone());
    let root = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    auth.user_add(root).await.unwrap();
    auth.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await.unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

async fn token(way: &Channel) -> String {
    let root = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    AuthClient::new(way.clone()).authenticate(root).await.unwrap().into_inner().token
}

/// A stream of watches, with the way to ask for more of them.
async fn watches(way: &Channel, token: &str) -> (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>) {
    let (sender, requests) = mpsc::channel(4);
    let answers = WatchClient::new(way.clone()).watch(with_token(token, ReceiverStream::new(requests))).await.unwrap();
    (sender, answers.into_inner())
}

async fn begin_watch(
    (requests, answers): &mut (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>),
) -> pb::WatchResponse {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await.unwrap();
    within(answers.message()).await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_tokens_of_one_member_are_known_to_the_next_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let members = members(&folder, 2, "simple").await;
    let [(_, first), (_, second)] = members.as_slice() else { panic!("{}", members.len()) };
    let (mut here, mut there) = (AuthClient::new(first.clone()), AuthClient::new(second.clone()));
    for number in 0..TIMES {
        let name = format!("u{number}");
        here.user_add(pb::AuthUserAddRequest { name: name.clone(), password: "p".into(), ..Default::default() }).await.unwrap();
        let listed = there.user_list(pb::AuthUserListRequest {}).await.unwrap().into_inner().users;
        assert!(listed.contains(&name), "{name} is not among {listed:?}");
    }
    begin_users(first).await;
    for _ in 0..TIMES {
        let token = token(first).await;
        let read = pb::RangeRequest { key: "k".into(), ..Default::default() };
        KvClient::new(second.clone()).range(with_token(&token, read)).await.unwrap();
    }
    for _ in 0..TIMES {
        let begun = begin_watch(&mut watches(second, &token(first).await).await).await;
        assert!(begun.created && !begun.canceled, "{begun:?}");
    }
    for _ in 0..TIMES {
        let token = token(first).await;
        let renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 7 });
        let answers = LeaseClient::new(second.clone()).lease_keep_alive(with_token(&token, renewal)).await.unwrap();
        assert_eq!(within(answers.into_inner().message()).await.unwrap().unwrap().ttl, 0, "there is no such lease");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_that_nobody_knows_refuses_a_watch_and_not_its_stream() {
    let folder = tempfile::tempdir().unwrap();
    let member = alone::member(&folder).await;
    let way = channel(&member).await;
    begin_users(&way).await;
    let mut stream = watches(&way, "letters.7").await;
    for _ in 0..2 {
        let refused = begin_watch(&mut stream).await;
        assert!(refused.created && refused.canceled && refused.watch_id == -1, "{refused:?}");
        // Go's client begins anew with another token where it reads this.
        assert_eq!(refused.cancel_reason, "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrators_alone_see_whether_there_are_users() {
    let folder = tempfile::tempdir().unwrap();
    let (_member, way) = members(&folder, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(way.clone());
    assert!(!auth.auth_status(pb::AuthStatusRequest {}).await.unwrap().into_inner().enabled);
    begin_users(&way).await;
    assert_eq!(auth.auth_status(pb::AuthStatusRequest {}).await.unwrap_err().message(), Error::UserEmpty.to_string());
    let token = token(&way).await;
    assert!(auth.auth_status(with_token(&token, pb::AuthStatusRequest {})).await.unwrap().into_inner().enabled);
    let root = pb::AuthRoleGetRequest { role: "root".into() };
    let permitted = auth.role_get(with_token(&token, root)).await.unwrap().into_inner().perm;
    let [everything] = permitted.as_slice() else { panic!("{permitted:?}") };
    assert_eq!((everything.perm_type, everything.key.as_ref(), everything.range_end.as_ref()), (2, &b""[..], &b"\0"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_administrators_signed_token_outlives_the_changes_that_it_makes() {
    let folder = tempfile::tempdir().unwrap();
    let key = folder.path().join("key");
    std::fs::write(&key, "a secret of the members").unwrap();
    let auth_token = format!("jwt,sign-method=HS256,priv-key={}", key.display());
    let (_member, way) = members(&folder, 1, &auth_token).await.remove(0);
    begin_users(&way).await;
    let token = token(&way).await;
    for name in ["r", "s"] {
        let role = pb::AuthRoleAddRequest { name: name.into() };
        AuthClient::new(way.clone()).role_add(with_token(&token, role)).await.unwrap();
    }
    let read = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let refused = KvClient::new(way).range(with_token(&token, read)).await.unwrap_err();
    assert_eq!(refused.message(), Error::AuthOldRevision.to_string(), "what keys are its may have changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_still_shows_a_token_without_users_costs_no_quorum_anything() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = members(&folder, 2, "simple").await;
    let (other, _) = members.remove(1);
    let (member, way) = members.remove(0);
    begin_users(&way).await;
    let token = token(&way).await;
    AuthClient::new(way.clone()).auth_disable(with_token(&token, pb::AuthDisableRequest {})).await.unwrap();
    let asked_in_vain = || {
        let (mut registry, mut page) = (prometheus_client::registry::Registry::default(), String::new());
        member.register_metrics(&mut registry);
        prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
        page.lines().find(|line| line.contains("slow_read_indexes_total ")).unwrap().to_owned()
    };
    let before = asked_in_vain();
    // Now there is none.
    drop(other);
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    KvClient::new(way).range(with_token(&token, read)).await.unwrap();
    assert_eq!(asked_in_vain(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_is_given_an_empty_password_has_none() {
    let folder = tempfile::tempdir().unwrap();
    let (_member, way) = members(&folder, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(way.clone());
    let user =
        pb::AuthUserAddRequest { name: "u".into(), password: "p".into(), hashed_password: "x".into(), ..Default::default() };
    auth.user_add(user).await.unwrap();
    begin_users(&way).await;
    auth.authenticate(pb::AuthenticateRequest { name: "u".into(), password: "p".into() }).await.unwrap();
    let change = pb::AuthUserChangePasswordRequest { name: "u".into(), ..Default::default() };
    auth.user_change_password(with_token(&token(&way).await, change)).await.unwrap();
    for password in ["", "p"] {
        let refused = auth.authenticate(pb::AuthenticateRequest { name: "u".into(), password: password.into() }).await;
        assert_eq!(refused.unwrap_err().message(), Error::AuthFailed.to_string());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_is_changed_by_its_hash_alone() {
    // Of `U*U`, in base64.
    const HASH: &str = "JDJiJDA1JENDQ0NDQ0NDQ0NDQ0NDQ0NDQ0NDQy5FNVlQTzlrbXl1Ukd5aDBYb3VRWWI0WU1KS3Z5T2VX";
    let folder = tempfile::tempdir().unwrap();
    let (_member, way) = members(&folder, 1, "simple").await.remove(0);
    let mut auth = AuthClient::new(way.clone());
    begin_users(&way).await;
    let token = token(&way).await;
    let change = |hash: &str| {
        let (name, hashed_password) = ("root".to_owned(), hash.to_owned());
        with_token(&token, pb::AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() })
    };
    let login = |password: &str| pb::AuthenticateRequest { name: "root".into(), password: password.into() };
    assert_eq!(auth.user_change_password(change("$2a$")).await.unwrap_err().code(), tonic::Code::Unknown);
    auth.authenticate(login("secret")).await.unwrap();
    auth.user_change_password(change(HASH)).await.unwrap();
    auth.authenticate(login("U*U")).await.unwrap();
    assert_eq!(auth.authenticate(login("secret")).await.unwrap_err().message(), Error::AuthFailed.to_string());
}
