//! Sends one request to the cluster: selects the member, retries, and classifies failures.
//!
//! Invariant: a mutating request is retried only if the previous attempt certainly had no effect.

use std::{error::Error as _, time::Duration};

use tokio::time::Instant;
use tonic::{Code, Request, Response, Status, metadata::MetadataValue};

use super::endpoints::{ActiveMember, Endpoints};
use crate::error::Error;

/// How long to keep waiting for the response to an in-flight write after a failover.
const FAILOVER_GRACE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub(super) struct RetryPolicy {
    /// Whether the request is idempotent.
    pub(super) idempotent: bool,
    /// Overall timeout, including retries.
    pub(super) timeout: Duration,
}

/// Retry policy for reads. The timeout allows for large lists.
pub(super) const READ: RetryPolicy =
    RetryPolicy { idempotent: true, timeout: Duration::from_secs(60) };
/// Retry policy for writes. The timeout exceeds etcd's server-side timeout of seven seconds.
pub(super) const WRITE: RetryPolicy =
    RetryPolicy { idempotent: false, timeout: Duration::from_secs(10) };

/// How to handle a failed attempt.
#[derive(Debug, PartialEq, Eq)]
enum RetryDecision {
    /// Return this error to the caller.
    Return(Error),
    /// Fail over and retry.
    FailOver,
}

impl Endpoints {
    /// Sends a request, failing over and retrying as `policy` allows.
    pub(super) async fn send_with_failover<Q: Clone, A, F>(
        &self,
        policy: RetryPolicy,
        message: Q,
        send: impl Fn(ActiveMember, Request<Q>) -> F,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let deadline = Instant::now() + policy.timeout;
        let mut failures = 0;
        loop {
            let member = self.active();
            let mut request = Request::new(message.clone());
            // Makes a member without a leader fail fast instead of holding the request.
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
            let response = self.attempt(&member, policy, send(member.clone(), request));
            let failure = match tokio::time::timeout_at(deadline, response).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(failure)) => failure,
                Err(_) => return Err(Error::Timeout),
            };
            if let RetryDecision::Return(error) = retry_decision(&failure, policy.idempotent) {
                return Err(error);
            }
            tracing::debug!(%failure, "failing over from a store member");
            self.fail_over(&member);
            failures += 1;
            if tokio::time::timeout_at(deadline, tokio::time::sleep(self.backoff(failures)))
                .await
                .is_err()
            {
                return Err(Error::NoLeader);
            }
        }
    }

    async fn attempt<A>(
        &self,
        member: &ActiveMember,
        policy: RetryPolicy,
        response: impl Future<Output = Result<Response<A>, Status>>,
    ) -> Result<Response<A>, Status> {
        let mut response = std::pin::pin!(response);
        tokio::select! {
            biased;
            response = &mut response => return response,
            () = self.wait_for_failover(member) => {}
        }
        // Another task has failed over from this member. Wait briefly for a write's outcome, which
        // arrives promptly or not at all.
        let grace = if policy.idempotent { Duration::ZERO } else { FAILOVER_GRACE };
        let connection_lost = |_| {
            Err(Status::from_error(
                std::io::Error::from(std::io::ErrorKind::ConnectionAborted).into(),
            ))
        };
        tokio::time::timeout(grace, response).await.unwrap_or_else(connection_lost)
    }
}

fn retry_decision(failure: &Status, idempotent: bool) -> RetryDecision {
    if was_not_sent(failure) {
        return RetryDecision::FailOver;
    }
    // A status with a source was generated locally: the connection was lost or the response was
    // invalid.
    if failure.source().is_some() {
        return if idempotent {
            RetryDecision::FailOver
        } else {
            RetryDecision::Return(Error::TimeoutConnectionLost)
        };
    }
    match to_store_error(failure) {
        Error::NoLeader | Error::NotLeader | Error::NotSupportedForLearner => {
            RetryDecision::FailOver
        }
        Error::LeaderChanged
        | Error::Timeout
        | Error::TimeoutLeaderFailure
        | Error::TimeoutConnectionLost
        | Error::TimeoutWaitAppliedIndex
        | Error::Stopped
            if idempotent =>
        {
            RetryDecision::FailOver
        }
        error => RetryDecision::Return(error),
    }
}

/// Whether connecting failed, so that the request cannot have been sent.
fn was_not_sent(failure: &Status) -> bool {
    std::iter::successors(failure.source(), |error| (*error).source())
        .any(|error| error.is::<tonic::ConnectError>())
}

/// Converts a status returned by a member to a store error.
pub(super) fn to_store_error(failure: &Status) -> Error {
    match (Error::from_message(failure.message()), failure.code()) {
        // gRPC rejects an oversized message before the member's own size check runs.
        (Error::Internal(message), Code::ResourceExhausted)
            if message.contains("larger than max") =>
        {
            Error::RequestTooLarge
        }
        (Error::Internal(_), Code::DeadlineExceeded) => Error::Timeout,
        (error, _) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_retried_only_if_it_had_no_effect() {
        let rejected = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let unreachable = || {
            Status::from_error(
                tonic::ConnectError(Box::new(std::io::Error::from(rejected.kind()))).into(),
            )
        };
        let broken =
            || Status::from_error(std::io::Error::from(std::io::ErrorKind::ConnectionReset).into());
        let status_of = |error: Error| Status::from(error);
        let returned = RetryDecision::Return;
        for (failure, change, read) in [
            (unreachable(), RetryDecision::FailOver, RetryDecision::FailOver),
            (status_of(Error::NoLeader), RetryDecision::FailOver, RetryDecision::FailOver),
            (broken(), returned(Error::TimeoutConnectionLost), RetryDecision::FailOver),
            (status_of(Error::Timeout), returned(Error::Timeout), RetryDecision::FailOver),
            (status_of(Error::Stopped), returned(Error::Stopped), RetryDecision::FailOver),
            (status_of(Error::Compacted), returned(Error::Compacted), returned(Error::Compacted)),
            (status_of(Error::NoSpace), returned(Error::NoSpace), returned(Error::NoSpace)),
        ] {
            assert_eq!(retry_decision(&failure, false), change, "{failure}");
            assert_eq!(retry_decision(&failure, true), read, "{failure}");
        }
    }

    #[test]
    fn grpc_errors_map_to_etcd_errors() {
        let large = Status::resource_exhausted(
            "grpc: received message larger than max (3000000 vs. 2097152)",
        );
        assert_eq!(to_store_error(&large), Error::RequestTooLarge);
        assert_eq!(
            to_store_error(&Status::deadline_exceeded("context deadline exceeded")),
            Error::Timeout
        );
    }
}
