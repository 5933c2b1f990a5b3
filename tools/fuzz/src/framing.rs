//! Targets for the framing of gRPC, SPDY and the store's peer connections.

use anyhow::{Context, Result, ensure};
use futures::FutureExt;
use kontiki_proto::{
    api::{CreateRequest, Object},
    kontiki::store::v1 as pb,
};
use prost::Message;
use prost_types::{Struct, Value, value::Kind};

use crate::Seeds;

fn length_prefixed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

/// The first byte sets the size of the HTTP/2 frames, which must not affect the result.
pub fn grpc(input: &[u8]) -> Result<()> {
    let (size, stream) = input.split_first().context("empty input")?;
    let read = |size: usize| {
        kontiki_apiserver::grpc::fuzz::count_valid_requests(
            stream.chunks(size).map(Vec::from).collect(),
        )
        .now_or_never()
    };
    let valid = read(usize::from(*size) + 1);
    assert_eq!(valid, read(input.len()));
    ensure!(valid > Some(0), "no valid request");
    Ok(())
}

pub fn grpc_seeds() -> Seeds {
    let field = |name: &str, text: &str| {
        (name.to_owned(), Value { kind: Some(Kind::StringValue(text.to_owned())) })
    };
    let objects = [
        Object {
            json: r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"web"}}"#.into(),
            ..Object::default()
        },
        Object {
            value: Some(Struct {
                fields: [field("apiVersion", "v1"), field("kind", "Pod")].into(),
            }),
            ..Object::default()
        },
    ];
    let stream = |object: Object| {
        let request = CreateRequest { object: Some(object), ..CreateRequest::default() };
        let uncompressed = [vec![0], length_prefixed(&request.encode_to_vec())].concat();
        [vec![6], uncompressed.repeat(2)].concat()
    };
    Ok(objects.map(stream).into())
}

pub fn spdy(input: &[u8]) -> Result<()> {
    Ok(kontiki_kubelet::server::fuzz::spdy(input)?)
}

pub fn spdy_seeds() -> Seeds {
    let control = |kind: u8, body: &[u8]| [vec![0x80, 3, 0, kind], length_prefixed(body)].concat();
    let headers =
        [vec![0, 0, 0, 1], length_prefixed(b"streamtype"), length_prefixed(b"stdin")].concat();
    // A stored deflate block exposes the headers to mutation. The zlib stream never ends, so it has
    // no checksum.
    let length = headers.len() as u8;
    let block = [vec![0, length, 0, !length, 0xff], headers, vec![0, 0, 0, 0xff, 0xff]].concat();
    let connection = |zlib_header: &[u8]| {
        let syn_stream =
            control(1, &[&[0, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], zlib_header, &block[..]].concat());
        let syn_reply = control(2, &[&[0, 0, 0, 1][..], &block[..]].concat());
        let data = [vec![0, 0, 0, 1], length_prefixed(b"input")].concat();
        let reset = control(3, &[1; 8]);
        let ping = control(6, &[1; 4]);
        let go_away = control(7, &[0; 8]);
        [syn_stream, syn_reply, data, reset, ping, go_away].concat()
    };
    // The second header names SPDY's dictionary.
    Ok(vec![connection(b"\x78\x01"), connection(b"\x78\xf9\xe3\xc6\xa7\xc2")])
}

pub fn peer(input: &[u8]) -> Result<()> {
    ensure!(kontiki_store::raft::framed::fuzz::messages(input) > 0, "no valid message");
    Ok(())
}

pub fn peer_seeds() -> Seeds {
    let id = Some(pb::LogId { term: 2, leader: 1, index: 7 });
    let vote = Some(pb::Vote { term: 2, candidate: 1, committed: true });
    let member = pb::Member {
        id: 1,
        name: "a".to_owned(),
        peer_urls: vec!["https://192.0.2.1:2380".to_owned()],
        learner: false,
    };
    let membership =
        pb::Membership { configurations: vec![pb::Voters { ids: vec![1] }], members: vec![member] };
    let payloads = [
        None,
        Some(pb::entry::Payload::Batch("batch".into())),
        Some(pb::entry::Payload::Membership(membership)),
    ];
    let entries = payloads.map(|payload| pb::Entry { id, payload }).into();
    let propose = pb::question::Question::Propose(pb::ProposeRequest {
        term: 2,
        leader: 1,
        batch: "batch".into(),
    });
    let messages = [
        pb::AppendRequest { vote, previous: id, entries, committed: id, ..Default::default() }
            .encode_to_vec(),
        pb::AppendResponse { result: 3, log_id: id, vote }.encode_to_vec(),
        pb::Question { question: Some(propose) }.encode_to_vec(),
    ];
    Ok(messages.map(|message| length_prefixed(&message).repeat(2)).into())
}
