//! `/healthz`, `/livez` and `/readyz`: liveness and readiness checks.
//!
//! The checks have kube-apiserver's names, because probes and dashboards request them individually.
//! `secrets-decryption` is Kontiki's own.
//! <https://kubernetes.io/docs/reference/using-api/health-checks/>

use std::collections::BTreeMap;

use http::{HeaderValue, Response, StatusCode, header};
use kontiki_api::{registry, resources::SECRETS, status::Status};
use parking_lot::Mutex;

use crate::{
    response::{self, Body},
    service::{ApiServer, Call},
};

/// The result of one health check.
#[derive(Clone, Debug)]
pub struct Check {
    pub name: &'static str,
    /// `None` if the check passed.
    pub error: Option<String>,
}

impl Check {
    fn passed(name: &'static str) -> Self {
        Self { name, error: None }
    }

    /// A check that fails with `error` unless `is_healthy`.
    fn new(name: &'static str, is_healthy: bool, error: &str) -> Self {
        Self { name, error: (!is_healthy).then(|| error.to_owned()) }
    }
}

/// The condition under which a post-start hook counts as finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Needs {
    /// Always finished once the server accepts requests.
    Nothing,
    /// The watch cache has synced.
    Cache,
    /// The default cluster objects have been created.
    Bootstrap,
}

/// kube-apiserver's post-start hooks, in its order.
const START: [(&str, Needs); 31] = [
    ("poststarthook/start-apiserver-admission-initializer", Needs::Nothing),
    ("poststarthook/generic-apiserver-start-informers", Needs::Cache),
    ("poststarthook/priority-and-fairness-config-consumer", Needs::Nothing),
    ("poststarthook/priority-and-fairness-filter", Needs::Nothing),
    ("poststarthook/storage-object-count-tracker-hook", Needs::Nothing),
    ("poststarthook/start-apiextensions-informers", Needs::Cache),
    ("poststarthook/start-apiextensions-controllers", Needs::Cache),
    ("poststarthook/crd-informer-synced", Needs::Cache),
    ("poststarthook/start-system-namespaces-controller", Needs::Nothing),
    ("poststarthook/start-cluster-authentication-info-controller", Needs::Nothing),
    ("poststarthook/start-kube-apiserver-identity-lease-controller", Needs::Nothing),
    ("poststarthook/start-kube-apiserver-identity-lease-garbage-collector", Needs::Nothing),
    ("poststarthook/storage-readiness", Needs::Cache),
    ("poststarthook/start-legacy-token-tracking-controller", Needs::Nothing),
    ("poststarthook/start-service-ip-repair-controllers", Needs::Bootstrap),
    ("poststarthook/rbac/bootstrap-roles", Needs::Bootstrap),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", Needs::Bootstrap),
    ("poststarthook/priority-and-fairness-config-producer", Needs::Bootstrap),
    ("poststarthook/bootstrap-controller", Needs::Nothing),
    ("poststarthook/start-kubernetes-service-cidr-controller", Needs::Bootstrap),
    ("poststarthook/aggregator-reload-proxy-client-cert", Needs::Nothing),
    ("poststarthook/start-kube-aggregator-informers", Needs::Cache),
    ("poststarthook/apiservice-status-local-available-controller", Needs::Nothing),
    ("poststarthook/apiservice-status-remote-available-controller", Needs::Nothing),
    ("poststarthook/apiservice-registration-controller", Needs::Nothing),
    ("poststarthook/apiservice-wait-for-first-sync", Needs::Cache),
    ("poststarthook/apiservice-discovery-controller", Needs::Nothing),
    ("poststarthook/kube-apiserver-autoregistration", Needs::Nothing),
    ("autoregister-completion", Needs::Cache),
    ("poststarthook/apiservice-openapi-controller", Needs::Nothing),
    ("poststarthook/apiservice-openapiv3-controller", Needs::Nothing),
];

/// The checks common to all health endpoints.
fn basics(server: &ApiServer) -> [Check; 3] {
    let leader = server.options.kv.leadership().borrow().leader_id.is_some();
    [
        Check::passed("ping"),
        Check::passed("log"),
        Check::new("etcd", leader, "the store has no leader"),
    ]
}

fn start(server: &ApiServer) -> impl Iterator<Item = Check> {
    let synced = is_synced(server);
    let bootstrapped = server.is_bootstrapped();
    START.into_iter().map(move |(name, needs)| {
        let is_done = match needs {
            Needs::Nothing => true,
            Needs::Cache => synced,
            Needs::Bootstrap => bootstrapped,
        };
        Check::new(name, is_done, "not finished")
    })
}

fn is_synced(server: &ApiServer) -> bool {
    server.storage.caches.current_revision() > 0
}

fn encryption(server: &ApiServer) -> Option<Check> {
    server
        .options
        .encryption
        .health()
        .map(|health| Check { name: "kms-providers", error: health.err() })
}

/// The Secrets that a server cannot decrypt or decode.
pub struct UnreadableSecrets {
    /// Whether unreadable Secrets outnumber readable ones. A majority suggests that this server has
    /// the wrong keys, whereas a few corrupted Secrets would affect all servers equally.
    pub is_majority: bool,
    /// Reports the number of unreadable Secrets, and the name and error of the first.
    pub message: String,
}

/// Returns `None` if the server can read every Secret in its cache.
#[must_use]
pub fn unreadable_secrets(server: &ApiServer) -> Option<UnreadableSecrets> {
    let cache = server.storage.caches.of(registry::of(&SECRETS)?)?;
    let (key, reason) = cache.first_unreadable("")?;
    let unreadable = cache.unreadable_count();
    let readable = cache.len();
    let first = key.strip_prefix(cache.prefix.as_str()).unwrap_or(&key);
    let message = format!(
        "cannot decrypt {unreadable} of {} Secrets, such as {first}: {reason}",
        unreadable + readable
    );
    Some(UnreadableSecrets { is_majority: unreadable > readable, message })
}

/// The `/livez` checks. Post-start hooks always pass, so that a server is not restarted while it is
/// starting.
pub fn liveness(server: &ApiServer) -> Vec<Check> {
    basics(server).into_iter().chain(START.map(|(name, _)| Check::passed(name))).collect()
}

/// The `/healthz` checks.
pub fn health(server: &ApiServer) -> Vec<Check> {
    basics(server).into_iter().chain(encryption(server)).chain(start(server)).collect()
}

/// The `/readyz` checks.
pub fn readiness(server: &ApiServer) -> Vec<Check> {
    let [ping, log, store] = basics(server);
    let readiness = Check { name: "etcd-readiness", ..store.clone() };
    let cache =
        Check::new("informer-sync", is_synced(server), "the watch cache has not synced yet");
    let is_ending =
        server.shutdown.is_cancelled() || server.options.settings.leaving.is_cancelled();
    let shutdown = Check::new("shutdown", !is_ending, "process is shutting down");
    let unreadable = unreadable_secrets(server).filter(|secrets| secrets.is_majority);
    let secrets =
        Check { name: "secrets-decryption", error: unreadable.map(|secrets| secrets.message) };
    let first =
        [ping, log, store, readiness].into_iter().chain(encryption(server)).chain([secrets, cache]);
    first.chain(start(server)).chain([shutdown]).collect()
}

/// Result counts, keyed by endpoint, check name, and `success` or `error`.
#[derive(Default)]
pub struct CheckCounts(Mutex<BTreeMap<(&'static str, &'static str, &'static str), u64>>);

/// Renders the checks as service level indicator (SLI) metrics.
/// <https://kubernetes.io/docs/reference/instrumentation/slis/>
pub fn slis(server: &ApiServer) -> String {
    let mut text = "# HELP kubernetes_healthcheck [STABLE] This metric records the result of a \
                    single healthcheck.\n\
                    # TYPE kubernetes_healthcheck gauge\n"
        .to_owned();
    let mut tally = server.health_checks.0.lock();
    for (kind, checks) in
        [("healthz", health(server)), ("livez", liveness(server)), ("readyz", readiness(server))]
    {
        for Check { name, error } in checks {
            let (value, status) = if error.is_none() { (1, "success") } else { (0, "error") };
            text += &format!("kubernetes_healthcheck{{name=\"{name}\",type=\"{kind}\"}} {value}\n");
            *tally.entry((kind, name, status)).or_default() += 1;
        }
    }
    text += "# HELP kubernetes_healthchecks_total [STABLE] This metric records the results of all \
             healthcheck.\n\
             # TYPE kubernetes_healthchecks_total counter\n";
    for ((kind, name, status), count) in tally.iter() {
        text += &format!(
            "kubernetes_healthchecks_total{{name=\"{name}\",status=\"{status}\",type=\"{kind}\"}} \
             {count}\n"
        );
    }
    text
}

/// Responds with the result of all checks, or of the one named in the path.
pub fn answer(call: &Call, checks: &[Check], path: &[&str]) -> Result<Response<Body>, Status> {
    if path.is_empty() {
        let excluded: Vec<&str> = call.info.every("exclude").collect();
        let (is_well, text) = render_checks(
            call.info.path.trim_matches('/'),
            checks,
            &excluded,
            call.info.query.contains_key("verbose"),
        );
        let code = if is_well { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR };
        return Ok(plain(code, text));
    }
    let name = path.join("/");
    let check = checks.iter().find(|check| check.name == name).ok_or_else(Status::no_such_path)?;
    Ok(match &check.error {
        None => plain(StatusCode::OK, "ok".to_owned()),
        Some(error) => {
            plain(StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {error}\n"))
        }
    })
}

fn plain(code: StatusCode, text: String) -> Response<Body> {
    let mut response = response::text(code, text);
    response
        .headers_mut()
        .insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns whether all checks pass, and the response text. Failure reasons are withheld because
/// this endpoint is public, unlike the endpoints of individual checks.
fn render_checks(
    name: &str,
    checks: &[Check],
    excluded: &[&str],
    is_verbose: bool,
) -> (bool, String) {
    let mut text = String::new();
    let mut is_well = true;
    for Check { name: check, error } in checks {
        text += &match error {
            _ if excluded.contains(check) => format!("[+]{check} excluded: ok\n"),
            None => format!("[+]{check} ok\n"),
            Some(_) => {
                is_well = false;
                format!("[-]{check} failed: reason withheld\n")
            }
        };
    }
    let mut unknown: Vec<String> = excluded
        .iter()
        .filter(|name| !checks.iter().any(|check| check.name == **name))
        .map(|name| format!("{name:?}"))
        .collect();
    unknown.sort();
    unknown.dedup();
    if !unknown.is_empty() {
        text += &format!(
            "warn: some health checks cannot be excluded: no matches for {}\n",
            unknown.join(",")
        );
    }
    match (is_well, is_verbose) {
        (true, false) => (true, "ok".to_owned()),
        (true, true) => (true, format!("{text}{name} check passed\n")),
        (false, _) => (false, format!("{text}{name} check failed\n")),
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::testing::{self, send};

    #[test]
    fn failed_check_is_reported_and_can_be_excluded() {
        let checks = [Check::passed("ping"), Check::new("etcd", false, "secret")];
        let failed = "[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n";
        assert_eq!(render_checks("readyz", &checks, &[], false), (false, failed.to_owned()));
        assert_eq!(render_checks("readyz", &checks, &["etcd"], false), (true, "ok".to_owned()));
        let warned = "[+]ping ok\n\
                      [+]etcd excluded: ok\n\
                      warn: some health checks cannot be excluded: no matches for \"x\"\n\
                      livez check passed\n";
        assert_eq!(
            render_checks("livez", &checks, &["x", "etcd"], true),
            (true, warned.to_owned())
        );
    }

    #[tokio::test]
    async fn checks_use_kube_apiserver_names() {
        let handle = testing::server().await;
        for path in [
            "/healthz/etcd",
            "/healthz/poststarthook/crd-informer-synced",
            "/livez/ping",
            "/livez/poststarthook/rbac/bootstrap-roles",
            "/metrics/slis",
            "/readyz/etcd-readiness",
            "/readyz/informer-sync",
            "/readyz/shutdown",
        ] {
            let answer = send(&handle, Method::GET, path, &[], "").await;
            assert_eq!(answer.code, StatusCode::OK, "{path}");
        }
        let none = send(&handle, Method::GET, "/livez/informer-sync", &[], "").await;
        assert_eq!(none.code, StatusCode::NOT_FOUND, "informer-sync is not a liveness check");
    }
}
