//! Tests of `get` and `list`: resource versions, pagination and waiting for a future version.

use std::sync::Arc;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};

use super::*;
use crate::{service::Options, testing::faulty::FaultyStore};

#[tokio::test]
async fn all_pages_of_a_list_share_one_revision() {
    let handle = with_config_maps(&["a", "b", "c", "d"]).await;
    let first = get(&handle, &format!("{CONFIG_MAPS_PATH}?limit=2")).await.json();
    assert_eq!(
        (names(&first), &first["metadata"]["remainingItemCount"]),
        (vec!["a", "b"], &json!(2))
    );
    testing::send(&handle, Method::DELETE, &format!("{CONFIG_MAPS_PATH}/c"), &[], "").await;
    post(&handle, CONFIG_MAPS_PATH, &config_map("bb")).await;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let second = get(&handle, &format!("{CONFIG_MAPS_PATH}?limit=2&continue={token}")).await.json();
    assert_eq!(names(&second), ["c", "d"]);
    assert_eq!((version(&second), second["metadata"].get("continue")), (version(&first), None));
    // With a selector, `remainingItemCount` is omitted.
    let selected =
        get(&handle, &format!("{CONFIG_MAPS_PATH}?limit=1&fieldSelector=metadata.name!%3Da"))
            .await
            .json();
    assert_eq!(
        (names(&selected), selected["metadata"].get("remainingItemCount")),
        (vec!["b"], None)
    );
    // With `resourceVersion=0`, the limit is ignored.
    let unpaginated =
        get(&handle, &format!("{CONFIG_MAPS_PATH}?limit=1&resourceVersion=0")).await.json();
    assert_eq!(
        (names(&unpaginated), unpaginated["metadata"].get("continue")),
        (vec!["a", "b", "bb", "d"], None)
    );
    let first = get(&handle, &format!("{CONFIG_MAPS_PATH}?limit=1")).await.json();
    let token = first["metadata"]["continue"].as_str().unwrap();
    let second =
        get(&handle, &format!("{CONFIG_MAPS_PATH}?limit=1&resourceVersion=0&continue={token}"))
            .await
            .json();
    assert_eq!(
        names(&second),
        ["b"],
        "the limit applies to a continued list even with resourceVersion=0"
    );
}

#[tokio::test]
async fn old_revision_can_be_listed_until_compacted() {
    let handle = with_config_maps(&["a", "b"]).await;
    let old_revision = version(&get(&handle, CONFIG_MAPS_PATH).await.json());
    post(&handle, CONFIG_MAPS_PATH, &config_map("c")).await;
    let now = version(&get(&handle, CONFIG_MAPS_PATH).await.json());
    let exact =
        format!("{CONFIG_MAPS_PATH}?resourceVersion={old_revision}&resourceVersionMatch=Exact");
    let past = get(&handle, &exact).await.json();
    assert_eq!((names(&past), version(&past)), (vec!["a", "b"], old_revision));
    let page = get(&handle, &format!("{CONFIG_MAPS_PATH}?resourceVersion={old_revision}&limit=1"))
        .await
        .json();
    assert_eq!((names(&page), &page["metadata"]["remainingItemCount"]), (vec!["a"], &json!(1)));
    let request =
        kontiki_proto::etcdserverpb::CompactionRequest { revision: now, ..Default::default() };
    handle.server().options.kv.compact(request).await.unwrap();
    let expired = get(&handle, &exact).await.json();
    assert_eq!((&expired["code"], &expired["reason"]), (&json!(410), &json!("Expired")));
    assert_eq!(expired["message"], "The resourceVersion for the provided list is too old.");
    let token = BASE64_URL_SAFE_NO_PAD
        .encode(json!({"v": "meta.k8s.io/v1", "rv": old_revision, "start": "a\0"}).to_string());
    let expired =
        get(&handle, &format!("{CONFIG_MAPS_PATH}?limit=1&continue={token}")).await.json();
    assert_eq!((&expired["code"], &expired["reason"]), (&json!(410), &json!("Expired")));
    let token = expired["metadata"]["continue"].as_str().unwrap();
    let rest = get(&handle, &format!("{CONFIG_MAPS_PATH}?continue={token}")).await.json();
    assert_eq!(names(&rest), ["b", "c"]);
}

#[tokio::test]
async fn compaction_during_page_read_returns_token_for_page_start() {
    let kv = Arc::<FaultyStore>::default();
    let handle =
        testing::server_with(Options { kv: Arc::clone(&kv) as _, ..testing::options() }).await;
    // More objects than fit in one read from the store's history.
    let all_names: Vec<String> = (100..700).map(|index| index.to_string()).collect();
    let mut old_revision = 0;
    for name in &all_names {
        old_revision = version(&post(&handle, CONFIG_MAPS_PATH, &config_map(name)).await.json());
    }
    let revision = version(
        &post(&handle, &CONFIG_MAPS_PATH.replace("default", "kube-public"), &config_map("a"))
            .await
            .json(),
    );
    let store = Arc::clone(&handle.server().options.kv);
    kv.after_read("/registry/configmaps/default/100\0", async move {
        store
            .compact(kontiki_proto::etcdserverpb::CompactionRequest {
                revision,
                ..Default::default()
            })
            .await
            .unwrap();
    });
    let page = format!("{CONFIG_MAPS_PATH}?limit=1000&fieldSelector=metadata.name!%3Dx");
    let token = BASE64_URL_SAFE_NO_PAD
        .encode(json!({"v": "meta.k8s.io/v1", "rv": old_revision, "start": "100\0"}).to_string());
    let expired = get(&handle, &format!("{page}&continue={token}")).await.json();
    assert_eq!((&expired["code"], &expired["reason"]), (&json!(410), &json!("Expired")));
    let token = expired["metadata"]["continue"].as_str().unwrap();
    let rest = get(&handle, &format!("{page}&continue={token}")).await.json();
    assert_eq!(names(&rest), &all_names[1..]);
}

#[tokio::test]
async fn read_of_future_revision_waits_then_times_out() {
    let handle = with_config_maps(&["a"]).await;
    let ahead = version(&get(&handle, CONFIG_MAPS_PATH).await.json()) + 1;
    let paths = [
        format!("{CONFIG_MAPS_PATH}/a?resourceVersion={ahead}"),
        format!("{CONFIG_MAPS_PATH}?resourceVersion={ahead}"),
    ];
    let (get_response, list_response) =
        tokio::join!(get(&handle, &paths[0]), get(&handle, &paths[1]));
    for response in [get_response, list_response] {
        let status = response.json();
        assert_eq!(
            (response.code, &status["reason"]),
            (StatusCode::GATEWAY_TIMEOUT, &json!("Timeout"))
        );
        assert_eq!(status["details"]["causes"][0]["reason"], "ResourceVersionTooLarge");
        assert_eq!(
            (&status["details"]["retryAfterSeconds"], &response.headers["retry-after"]),
            (&json!(1), &http::HeaderValue::from(1))
        );
    }
    let list =
        format!("{CONFIG_MAPS_PATH}?resourceVersion={ahead}&resourceVersionMatch=NotOlderThan");
    let newer = config_map("b");
    let (list, _) = tokio::join!(get(&handle, &list), post(&handle, CONFIG_MAPS_PATH, &newer));
    assert_eq!(names(&list.json()), ["a", "b"]);
}

/// A namespaced path is authorized by that namespace's Roles, so serving cluster-scoped resources
/// there would let a namespace admin escalate privileges.
#[tokio::test]
async fn cluster_scoped_resources_are_not_served_under_a_namespace() {
    let handle = with_config_maps(&[]).await;
    for resource in [
        "api/v1/namespaces/default/nodes",
        "apis/rbac.authorization.k8s.io/v1/namespaces/default/clusterroles",
    ] {
        for path in [format!("/{resource}"), format!("/{resource}/x")] {
            assert_eq!(get(&handle, &path).await.code, StatusCode::NOT_FOUND, "{path}");
        }
        let created =
            post(&handle, &format!("/{resource}"), &json!({"metadata": {"name": "x"}})).await;
        assert_eq!(created.code, StatusCode::NOT_FOUND, "{resource}");
    }
    let expected = testing::send(&handle, Method::DELETE, "/api/v1/configmaps", &[], "").await;
    assert_eq!(
        expected.code,
        StatusCode::METHOD_NOT_ALLOWED,
        "deletecollection requires a namespace"
    );
    assert_eq!(get(&handle, "/api/v1/namespaces/default").await.code, StatusCode::OK);
    assert_eq!(
        get(&handle, "/api/v1/namespaces/default/namespaces/kube-system").await.code,
        StatusCode::NOT_FOUND
    );
}

/// Returns each page's concatenated names and `remainingItemCount`.
async fn pages(handle: &Handle, path: &str) -> Vec<(String, Option<i64>)> {
    let mut pages = Vec::new();
    let mut token = String::new();
    loop {
        let page = get(handle, &format!("{path}&continue={token}")).await.json();
        pages.push((names(&page).concat(), page["metadata"]["remainingItemCount"].as_i64()));
        let Some(next) = page["metadata"]["continue"].as_str() else { return pages };
        token = next.to_owned();
    }
}

#[tokio::test]
async fn remaining_item_count_is_tracked_per_list() {
    let handle = with_config_maps(&["a", "b", "c", "d", "e"]).await;
    post(&handle, "/api/v1/namespaces/kube-public/configmaps", &config_map("f")).await;
    let page = |names: &str, remaining| (names.to_owned(), remaining);
    let expected = [page("ab", Some(4)), page("cd", Some(2)), page("ef", None)];
    assert_eq!(pages(&handle, "/api/v1/configmaps?limit=2").await, expected);
    assert_eq!(
        pages(&handle, &format!("{CONFIG_MAPS_PATH}?limit=2")).await,
        [page("ab", Some(3)), page("cd", Some(1)), page("e", None)]
    );
    assert_eq!(pages(&handle, "/api/v1/configmaps?limit=2").await, expected);
}

#[tokio::test]
async fn pod_list_filters_by_node_name_and_name_field_selectors() {
    let handle = with_config_maps(&[]).await;
    for (namespace, name, node) in [
        ("default", "a", "n"),
        ("default", "b", ""),
        ("default", "c", "n"),
        ("kube-public", "a", "n"),
    ] {
        post(
            &handle,
            &format!("/api/v1/namespaces/{namespace}/serviceaccounts"),
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
        let pod = json!({
            "metadata": {"name": name},
            "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
        });
        assert_eq!(
            post(&handle, &format!("/api/v1/namespaces/{namespace}/pods"), &pod).await.code,
            201
        );
    }
    let listed = async |namespace: &str, fields: &str| {
        let pages = pages(
            &handle,
            &format!(
                "/api/v1{namespace}/pods?limit=2&fieldSelector={}",
                fields.replace('=', "%3D")
            ),
        )
        .await;
        pages.into_iter().map(|(names, _)| names).collect::<Vec<_>>().join(" ")
    };
    let default = "/namespaces/default";
    assert_eq!(
        [listed("", "spec.nodeName=n").await, listed(default, "spec.nodeName=n").await],
        ["ac a", "ac"]
    );
    assert_eq!(
        [listed("", "metadata.name=a").await, listed(default, "metadata.name=a").await],
        ["aa", "a"]
    );
    assert_eq!(
        [
            listed("", "spec.nodeName=").await,
            listed(default, "metadata.name=b,spec.nodeName=n").await
        ],
        ["b", ""]
    );
    let binding = json!({"metadata": {"name": "b"}, "target": {"name": "n"}});
    assert_eq!(
        post(&handle, "/api/v1/namespaces/default/pods/b/binding", &binding).await.code,
        201
    );
    assert_eq!(
        [listed("", "spec.nodeName=").await, listed("", "spec.nodeName=n").await],
        ["", "ab ca"]
    );
}

/// The expected responses come from kube-apiserver v1.36.
#[tokio::test]
async fn selectable_fields_match_kubernetes() {
    let handle = testing::server().await;
    let slices = "field label not supported for resource.k8s.io/v1, Kind=ResourceSlice: spec.x";
    for (path, rejection) in [
        (
            "/api/v1/nodes?fieldSelector=metadata.namespace%3D",
            Some("field label not supported: metadata.namespace"),
        ),
        ("/api/v1/persistentvolumes?fieldSelector=metadata.namespace%3D", None),
        ("/api/v1/pods?fieldSelector=spec.host%3Dn,metadata.namespace%3Da", None),
        (
            "/apis/batch/v1/jobs?fieldSelector=spec.x%3D",
            Some("field label \"spec.x\" not supported for Job"),
        ),
        ("/apis/resource.k8s.io/v1/resourceslices?fieldSelector=spec.x%3D", Some(slices)),
    ] {
        assert_eq!(get(&handle, path).await.json()["message"].as_str(), rejection, "{path}");
    }
    for (query, found) in [
        ("fieldSelector=metadata.name%3Dscheduler", &["scheduler"][..]),
        ("labelSelector=a%3Db", &[]),
    ] {
        assert_eq!(
            names(&get(&handle, &format!("/api/v1/componentstatuses?{query}")).await.json()),
            found,
            "{query}"
        );
    }
}

#[tokio::test]
async fn undecodable_object_returns_500_instead_of_404() {
    let handle = with_config_maps(&["b"]).await;
    let options = handle.server().options.clone();
    let key = "/registry/configmaps/default/a";
    let broken = kontiki_proto::etcdserverpb::PutRequest {
        key: key.into(),
        value: "[]".into(),
        ..Default::default()
    };
    let old_revision = options.kv.put(broken).await.unwrap().header.unwrap().revision;
    // One server receives the object through its watch, the other in its initial list.
    let later = testing::additional_server(options.clone()).await;
    for server in [&handle, &later] {
        for (path, code) in [("/a", 500), ("", 500), ("/b", 200)] {
            assert_eq!(
                get(server, &format!("{CONFIG_MAPS_PATH}{path}")).await.code,
                code,
                "{path}"
            );
        }
    }
    let delete_request =
        kontiki_proto::etcdserverpb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    options.kv.delete_range(delete_request).await.unwrap();
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &config_map("c")).await.code, StatusCode::CREATED);
    assert_eq!(names(&get(&later, CONFIG_MAPS_PATH).await.json()), ["b", "c"]);
    let past = get(
        &later,
        &format!("{CONFIG_MAPS_PATH}?resourceVersion={old_revision}&resourceVersionMatch=Exact"),
    )
    .await
    .json();
    assert!(past["message"].as_str().is_some_and(|message| message.contains(key)), "{past}");
}
