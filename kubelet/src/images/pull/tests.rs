//! Pulls from mock registries into a store: concurrency, fallback between endpoints, and failures.

use std::time::Duration;

use super::*;
use crate::images::registry::mock::{Call, Image, Node, Reply, Server, closed_port};

impl Puller {
    /// Replaces the proxy settings, which otherwise depend on the environment of the test run.
    pub(in crate::images) fn set_proxies(&mut self, proxies: Proxies) {
        self.proxies = Arc::new(proxies);
    }
}

async fn eventually(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), poll).await.unwrap();
}

fn mirrors(hosts: &[&str]) -> String {
    format!(
        "mirrors: {{'*': {{endpoint: {:?}}}}}",
        hosts.iter().map(|host| format!("http://{host}")).collect::<Vec<_>>()
    )
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_is_found_by_the_digest_of_its_index() {
    let image = Image::new(&["a", "b"]);
    let node = Node::new("");
    let server = image.serve(|_, reply| reply).await;
    let name = format!("{}/x@{}", server.host, image.index);
    for reference in [name.clone(), format!("{}/x:1", server.host)] {
        let pulled = node.puller.pull(&reference, None, &|_| Ok(())).await.unwrap();
        assert_eq!((&pulled.id, pulled.layers.len()), (&image.id, 2));
        assert!(pulled.digests.contains(&name));
        assert_eq!(node.store.find(&name), Some(pulled));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_is_invisible_until_its_access_is_recorded() {
    let image = Image::new(&["a"]);
    let node = Node::new("");
    let name = format!("{}/x:1", image.serve(|_, reply| reply).await.host);
    let reject = |id: &str| {
        assert!(id == image.id && node.store.find(&name).is_none());
        Err(io::Error::other("the disk is full"))
    };
    let error = node.puller.pull(&name, None, &reject).await.unwrap_err().to_string();
    assert!(error.contains("the disk is full") && node.store.find(&name).is_none(), "{error}");
    node.puller.pull(&name, None, &|_| Ok(())).await.unwrap();
    assert!(
        node.puller.pull(&name, None, &|_| Err(io::Error::other("full"))).await.is_err(),
        "a callback error also fails the pull of a stored image"
    );
}

#[tokio::test]
async fn failed_pull_leaves_no_files() {
    let mut incomplete = Image::new(&["a", "b"]);
    incomplete.files.remove(&incomplete.layers[1]);
    let oversized = Image::with_manifest_edit(&["a", "b"], |manifest| {
        manifest["layers"][1]["size"] = 10.into();
    });
    for (image, message) in
        [(incomplete, "not found"), (oversized, "has more than the 10 bytes of its manifest")]
    {
        let node = Node::new("");
        let error = node.pull(&image.serve(|_, reply| reply).await.host, None).await.unwrap_err();
        assert!(error.contains(message) && error.contains(&image.layers[1]), "{error}");
        let directories =
            [node.directory.path().join("layers"), node.store.staging().directory().to_owned()];
        eventually(|| {
            directories
                .iter()
                .all(|directory| std::fs::read_dir(directory).unwrap().next().is_none())
        })
        .await;
    }
}

#[tokio::test]
async fn missing_image_error_matches_containerd() {
    let server = Server::start(|_| Reply::status(404)).await;
    let (_socket, closed) = closed_port();
    let name = format!("{}/team/app:1", server.host);
    let expected = format!(
        "failed to pull and unpack image \"{name}\": failed to resolve reference \"{name}\": \
         {name}: not found"
    );
    assert_eq!(Node::new("").pull(&server.host, None).await.as_ref(), Err(&expected));
    let error = Node::new(&mirrors(&[&closed])).pull(&server.host, None).await.unwrap_err();
    assert!(
        error.starts_with(&format!("{expected} (other endpoints: {closed}: "))
            && error.contains("refused"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn three_layers_are_downloaded_at_a_time_and_each_once() {
    let image = Image::new(&["a", "b", "a", "c", "d", "e"]);
    let gate = Arc::new(Semaphore::new(0));
    let layers = image.layers.clone();
    let held = Arc::clone(&gate);
    let hold = move |call: &Call, reply| Reply {
        gate: layers.contains(&call.name().to_owned()).then(|| Arc::clone(&held)),
        ..reply
    };
    let server = image.serve(hold).await;
    let node = Node::new("");
    let requested =
        || server.calls("/blobs/").iter().filter(|call| call.name() != image.id).count();
    let release = async {
        for expected in [3, 4, 5] {
            eventually(|| requested() >= expected).await;
            assert_eq!(requested(), expected);
            gate.add_permits(if expected == 5 { 100 } else { 1 });
        }
    };
    let (pulled, ()) = tokio::join!(node.pull(&server.host, None), release);
    assert_eq!((pulled, requested()), (Ok(image.id.clone()), 5));
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_pulls_share_a_layer() {
    let first = Image::new(&["base", "a"]);
    let second = Image::new(&["base", "b"]);
    let node = Node::new("");
    let other = second.clone();
    let server = first
        .serve(
            move |call, reply| {
                if call.target.starts_with("/v2/b/") { other.reply(call) } else { reply }
            },
        )
        .await;
    let [a, b] = ["a", "b"].map(|name| format!("{}/{name}", server.host));
    assert_eq!(
        tokio::join!(node.pull(&a, None), node.pull(&b, None)),
        (Ok(first.id), Ok(second.id))
    );
    assert_eq!(server.calls(&first.layers[0]).len(), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn repull_of_unchanged_tag_sends_only_one_head_request() {
    let (old, new, node) = (Image::new(&["a"]), Image::new(&["a", "b"]), Node::new(""));
    let moved = new.clone();
    let is_moved = Arc::new(std::sync::OnceLock::new());
    let switch = Arc::clone(&is_moved);
    let server = old
        .serve(move |call, reply| if switch.get().is_some() { moved.reply(call) } else { reply })
        .await;
    node.pull(&server.host, None).await.unwrap();
    let before = server.calls("").len();
    assert_eq!(node.pull(&server.host, None).await, Ok(old.id));
    assert_eq!(
        server.calls("")[before..].iter().map(|call| call.method.as_str()).collect::<Vec<_>>(),
        ["HEAD"]
    );
    is_moved.set(()).unwrap();
    assert_eq!(node.pull(&server.host, None).await, Ok(new.id));
    assert_eq!(server.calls(&old.layers[0]).len(), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_manifest_and_each_blob_fall_back_to_the_next_endpoint() {
    let image = Image::new(&["a", "b", "c"]);
    let (_socket, closed) = closed_port();
    let failing = Server::start(|_| Reply::status(500)).await;
    let layers = image.layers.clone();
    let damaged =
        move |call: &Call, reply: Reply| match layers.iter().position(|layer| layer == call.name())
        {
            Some(0) => Reply::status(404),
            Some(1) => Reply::ok(vec![1; reply.body.len()]),
            _ => reply,
        };
    let partial = image.serve(damaged).await;
    let upstream = image.serve(|_, reply| reply).await;
    let node = Node::new(&mirrors(&[&closed, &failing.host, &partial.host]));
    assert_eq!(node.pull(&upstream.host, None).await, Ok(image.id));
    let fetched: BTreeSet<String> =
        upstream.calls("").iter().map(|call| call.name().to_owned()).collect();
    assert_eq!(
        (fetched, failing.calls("").len()),
        (image.layers[..2].iter().cloned().collect(), 1)
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn mirror_request_uses_endpoint_path_rewritten_name_and_ns_parameter() {
    let image = Image::new(&["a"]);
    let mirror = Server::start(|_| Reply::status(404)).await;
    let upstream = image.serve(|_, reply| reply).await;
    let rewrite = "rewrite: {'^team/(.*)': copies/$1}";
    let node = Node::new(&format!(
        "mirrors: {{'{}': {{endpoint: ['{}/v2/cache/'], {rewrite}}}}}",
        upstream.host, mirror.host
    ));
    assert_eq!(node.pull(&upstream.host, None).await, Ok(image.id));
    let namespace = upstream.host.replace(':', "%3A");
    assert_eq!(
        mirror.calls("")[0].target,
        format!("/v2/cache/copies/app/manifests/1?ns={namespace}")
    );
    assert_eq!(upstream.calls("")[0].target, "/v2/team/app/manifests/1");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_foreign_layer_is_downloaded_from_its_url() {
    let storage = Image::new(&["a"]).serve(|_, reply| reply).await;
    let mut image = Image::with_manifest_edit(&["a"], |manifest| {
        let url = format!(
            "http://{}/{}",
            storage.host,
            manifest["layers"][0]["digest"].as_str().unwrap()
        );
        manifest["layers"][0]["urls"] = vec![url].into();
    });
    image.files.remove(&image.layers[0]);
    assert_eq!(
        Node::new("").pull(&image.serve(|_, reply| reply).await.host, None).await,
        Ok(image.id)
    );
}
