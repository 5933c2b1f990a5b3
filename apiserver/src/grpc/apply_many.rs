//! `ApplyMany`: applies a stream of objects concurrently, so that their writes share Raft batches,
//! and responds in order.
//!
//! Each object is applied as a separate request, after the earlier objects that can affect its
//! result ([`Scope::conflicts`]).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::TryStreamExt;
use http::{HeaderMap, Request};
use kontiki_api::status::Status;
use kontiki_proto::api::{self as pb, Outcome, apply_many_response};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    caller::Caller,
    reply::{self, Reply},
    requests::Requests,
    status,
    write::Apply,
};
use crate::{auth::Peer, service::ApiServer};

const PATH: &str = "/kontiki.api.v1.Resources/ApplyMany";
/// Maximum objects per stream that are in progress or have an unsent response.
const OBJECTS_MAX: usize = 64;
/// Reading pauses when the pending objects reach this total size.
const BYTES_MAX: usize = 8 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The credentials of a stream. They are checked for each object, so that a stream cannot outlive a
/// token or certificate.
pub(super) struct Credentials {
    peer: Peer,
    headers: HeaderMap,
}

/// Attaches the credentials to an `ApplyMany` request, before they are removed from its headers.
pub(crate) fn attach_credentials<B>(request: &mut Request<B>, peer: &Peer) {
    if request.uri().path() == PATH {
        let credentials =
            Arc::new(Credentials { peer: peer.clone(), headers: request.headers().clone() });
        request.extensions_mut().insert(credentials);
    }
}

/// The identity of an object, used to order dependent applies.
#[derive(Debug, Default)]
struct Scope {
    group: String,
    /// Empty if the resource is not served yet.
    plural: String,
    /// `None` if the object is cluster-scoped, or if its resource is not served yet and its scope
    /// is unknown.
    namespace: Option<String>,
    name: String,
}

impl Scope {
    fn new(apply: &Apply, server: &ApiServer) -> Self {
        let target = &apply.target;
        let (plural, namespaced) = target
            .find(server)
            .map(|served| (served.plural, served.namespaced))
            .unwrap_or_default();
        let namespace = namespaced.then(|| target.namespace().to_owned());
        Self { group: target.resource.group.clone(), plural, namespace, name: target.name.clone() }
    }

    /// Whether the routing, authorization or admission of other objects depends on this one.
    fn is_prerequisite(&self) -> bool {
        matches!(
            (self.group.as_str(), self.plural.as_str()),
            ("", "namespaces" | "serviceaccounts" | "resourcequotas" | "limitranges")
                | (
                    "apiextensions.k8s.io"
                        | "apiregistration.k8s.io"
                        | "admissionregistration.k8s.io",
                    _
                )
                | ("rbac.authorization.k8s.io", _)
                | ("scheduling.k8s.io", "priorityclasses")
                | ("node.k8s.io", "runtimeclasses")
                | ("storage.k8s.io", "storageclasses")
                | ("networking.k8s.io", "ingressclasses" | "servicecidrs")
        )
    }

    /// The object's namespace or, for a Namespace, its name.
    fn effective_namespace(&self) -> Option<&str> {
        if self.group.is_empty() && self.plural == "namespaces" {
            Some(&self.name)
        } else {
            self.namespace.as_deref()
        }
    }

    /// Whether two objects must be applied in the order of the stream.
    fn conflicts(&self, other: &Self) -> bool {
        if self
            .effective_namespace()
            .zip(other.effective_namespace())
            .is_some_and(|(namespace, other_namespace)| namespace != other_namespace)
        {
            return false;
        }
        // Compare names even if the resources differ, because one object can be served through
        // several resources.
        let is_same_resource = self.group == other.group && self.plural == other.plural;
        self.name == other.name
            || !is_same_resource && (self.is_prerequisite() || other.is_prerequisite())
    }
}

/// An object whose response has not been sent.
struct Pending {
    /// `None` for a message that was rejected.
    scope: Option<Scope>,
    bytes: usize,
    /// Cancelled when the task has ended.
    done: CancellationToken,
    task: AbortOnDropHandle<Result<pb::WriteResponse, Status>>,
}

struct Pipeline {
    caller: Caller,
    credentials: Option<Arc<Credentials>>,
    requests: Requests,
    /// The final status of the request stream; `None` while it is open.
    end: Option<Result<(), Status>>,
    pending: VecDeque<Pending>,
    /// The index of the first pending object.
    index: u64,
}

pub(super) fn start(
    caller: &Caller,
    requests: Requests,
    credentials: Option<Arc<Credentials>>,
) -> Reply {
    let pipeline = Pipeline {
        caller: caller.duplicate(),
        credentials,
        requests,
        end: None,
        pending: VecDeque::new(),
        index: 0,
    };
    let responses = futures::stream::try_unfold(Box::new(pipeline), |mut pipeline| async move {
        let response = pipeline.next().await?;
        Ok::<_, Status>(response.map(|response| (response, pipeline)))
    });
    Reply::until_shutdown(caller.server(), responses.map_ok(|response| reply::frame(&response)))
}

impl Pipeline {
    /// Reads objects and starts applying them until the oldest pending apply completes, then
    /// returns its response.
    async fn next(&mut self) -> Result<Option<pb::ApplyManyResponse>, Status> {
        loop {
            let bytes: usize = self.pending.iter().map(|pending| pending.bytes).sum();
            let may_read =
                self.end.is_none() && self.pending.len() < OBJECTS_MAX && bytes < BYTES_MAX;
            let read = match self.pending.front_mut() {
                Some(oldest) => tokio::select! {
                    biased;
                    read = self.requests.next(), if may_read => read,
                    joined = &mut oldest.task => {
                        let result = joined.unwrap_or_else(|error| Err(Status::internal_error(error.to_string())));
                        return Ok(Some(self.respond(result)));
                    }
                },
                None => match self.end.take() {
                    Some(end) => return end.map(|()| None),
                    None => {
                        let read = tokio::time::timeout(IDLE_TIMEOUT, self.requests.next()).await;
                        read.map_err(|_| Status::timeout("the stream was idle for too long", 0))?
                    }
                },
            };
            match read {
                Ok(None) => self.end = Some(Ok(())),
                Ok(Some(request)) => self.spawn(Apply::new(request)),
                Err(status) if self.requests.is_broken() => self.end = Some(Err(status)),
                Err(status) => self.spawn(Err(status)),
            }
        }
    }

    fn respond(&mut self, result: Result<pb::WriteResponse, Status>) -> pb::ApplyManyResponse {
        let result = match result {
            Ok(applied) => apply_many_response::Result::Applied(applied),
            Err(status) => apply_many_response::Result::Error(status::details(&status)),
        };
        self.pending.pop_front();
        self.index += 1;
        pb::ApplyManyResponse { index: self.index - 1, result: Some(result) }
    }

    fn spawn(&mut self, apply: Result<Apply, Status>) {
        let scope = apply.as_ref().ok().map(|apply| Scope::new(apply, self.caller.server()));
        let conflicts = |earlier: &&Pending| {
            earlier.scope.as_ref().zip(scope.as_ref()).is_some_and(|(a, b)| a.conflicts(b))
        };
        let earlier: Vec<_> =
            self.pending.iter().filter(conflicts).map(|earlier| earlier.done.clone()).collect();
        let is_prerequisite = scope.as_ref().is_some_and(Scope::is_prerequisite);
        let bytes = apply.as_ref().map_or(0, |apply| apply.body.len());
        let caller = self.caller.for_operation(self.index + self.pending.len() as u64);
        let credentials = self.credentials.clone();
        let done = CancellationToken::new();
        let guard = done.clone().drop_guard();
        let task = tokio::spawn(async move {
            let _guard = guard;
            let apply = apply?;
            for earlier in earlier {
                earlier.cancelled().await;
            }
            run(apply, caller, credentials, is_prerequisite).await
        });
        self.pending.push_back(Pending { scope, bytes, done, task: AbortOnDropHandle::new(task) });
    }
}

async fn run(
    apply: Apply,
    mut caller: Caller,
    credentials: Option<Arc<Credentials>>,
    is_prerequisite: bool,
) -> Result<pb::WriteResponse, Status> {
    if let Some(credentials) = credentials {
        caller.authenticate(&credentials.peer, PATH, &credentials.headers).await?;
    }
    let response = apply.run(&caller).await?;
    if is_prerequisite && response.outcome() != Outcome::Unchanged {
        // Admission of later objects reads the cache, so wait until it includes this write. A store
        // error is ignored here because the later applies report it.
        let _ = caller.server().storage.catch_up().await;
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `GROUP/PLURAL/NAMESPACE/NAME`.
    fn scope(text: &str) -> Scope {
        let parts: Vec<String> = text.split('/').map(str::to_owned).collect();
        let [group, plural, namespace, name] = parts.try_into().unwrap();
        Scope {
            group,
            plural,
            namespace: Some(namespace).filter(|namespace| !namespace.is_empty()),
            name,
        }
    }

    #[test]
    fn only_objects_that_affect_each_other_are_ordered() {
        let crd = "apiextensions.k8s.io/customresourcedefinitions//x";
        let other_crd = "apiextensions.k8s.io/customresourcedefinitions//y";
        for (first, other, conflicts) in [
            ("/configmaps/a/x", "/configmaps/a/x", true),
            ("/configmaps/a/x", "/configmaps/a/y", false),
            ("/configmaps/a/x", "/configmaps/b/x", false),
            ("/configmaps/a/x", "apps/deployments/a/y", false),
            ("/namespaces//a", "/configmaps/a/x", true),
            ("/namespaces//a", "/configmaps/b/x", false),
            ("/namespaces//a", "/namespaces//b", false),
            ("/namespaces//a", "example.com///x", true),
            ("/serviceaccounts/a/x", "/pods/a/y", true),
            ("/serviceaccounts/a/x", "/pods/b/y", false),
            (
                "rbac.authorization.k8s.io/clusterroles//x",
                "rbac.authorization.k8s.io/rolebindings/a/y",
                true,
            ),
            (crd, "example.com///y", true),
            (crd, other_crd, false),
            ("example.com///x", "example.com/widgets/a/x", true),
        ] {
            assert_eq!(scope(first).conflicts(&scope(other)), conflicts, "{first} {other}");
            assert_eq!(scope(other).conflicts(&scope(first)), conflicts, "{other} {first}");
        }
    }
}
