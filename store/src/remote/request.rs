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
    pub(super) repeatable: bool,
    /// Overall timeout, including retries.
    pub(super) deadline: Duration,
}

/// Retry policy for reads. The timeout allows for large lists.
pub(super) const READ: RetryPolicy =
    RetryPolicy { repeatable: true, deadline: Duration::from_secs(60) };
/// Retry policy for writes. The timeout exceeds etcd's server-side timeout of seven seconds.
pub(super) const WRITE: RetryPolicy =
    RetryPolicy { repeatable: false, deadline: Duration::from_secs(10) };

/// How to handle a failed attempt.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Return this error to the caller.
    Tell(Error),
    /// Fail over and retry.
    FailOver,
}

impl Endpoints {
    /// Sends a request, failing over and retrying as `manner` allows.
    pub(super) async fn ask<Q: Clone, A, F>(
        &self,
        manner: RetryPolicy,
        query: Q,
        send: impl Fn(ActiveMember, Request<Q>) -> F,
    ) -> Result<A, Error>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let deadline = Instant::now() + manner.deadline;
        let mut failures = 0;
        loop {
            let turn = self.active();
            let mut request = Request::new(query.clone());
            // Makes a member without a leader fail fast instead of holding the request.
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
            let answer = self.attempt(&turn, manner, send(turn.clone(), request));
            let failure = match tokio::time::timeout_at(deadline, answer).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(failure)) => failure,
                Err(_) => return Err(Error::Timeout),
            };
            if let Verdict::Tell(error) = verdict(&failure, manner.repeatable) {
                return Err(error);
            }
            tracing::debug!(%failure, "failing over from a store member");
            self.fail_over(&turn);
            failures += 1;
            if tokio::time::timeout_at(deadline, tokio::time::sleep(self.pause(failures)))
                .await
                .is_err()
            {
                return Err(Error::NoLeader);
            }
        }
    }

    async fn attempt<A>(
        &self,
        turn: &ActiveMember,
        manner: RetryPolicy,
        answer: impl Future<Output = Result<Response<A>, Status>>,
    ) -> Result<Response<A>, Status> {
        let mut answer = std::pin::pin!(answer);
        tokio::select! {
            biased;
            answer = &mut answer => return answer,
            () = self.over(turn) => {}
        }
        // Another task has failed over from this member. Wait briefly for a write's outcome, which
        // arrives promptly or not at all.
        let grace = if manner.repeatable { Duration::ZERO } else { FAILOVER_GRACE };
        let lost = |_| {
            Err(Status::from_error(
                std::io::Error::from(std::io::ErrorKind::ConnectionAborted).into(),
            ))
        };
        tokio::time::timeout(grace, answer).await.unwrap_or_else(lost)
    }
}

fn verdict(failure: &Status, repeatable: bool) -> Verdict {
    if was_not_sent(failure) {
        return Verdict::FailOver;
    }
    // A status with a source was generated locally: the connection was lost or the response was
    // invalid.
    if failure.source().is_some() {
        return if repeatable {
            Verdict::FailOver
        } else {
            Verdict::Tell(Error::TimeoutConnectionLost)
        };
    }
    match error(failure) {
        Error::NoLeader | Error::NotLeader | Error::NotSupportedForLearner => Verdict::FailOver,
        Error::LeaderChanged
        | Error::Timeout
        | Error::TimeoutLeaderFailure
        | Error::TimeoutConnectionLost
        | Error::TimeoutWaitAppliedIndex
        | Error::Stopped
            if repeatable =>
        {
            Verdict::FailOver
        }
        error => Verdict::Tell(error),
    }
}

/// Whether connecting failed, so that the request cannot have been sent.
fn was_not_sent(failure: &Status) -> bool {
    std::iter::successors(failure.source(), |error| (*error).source())
        .any(|error| error.is::<tonic::ConnectError>())
}

/// Converts a status returned by a member to a store error.
pub(super) fn error(failure: &Status) -> Error {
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
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let unreachable = || {
            Status::from_error(
                tonic::ConnectError(Box::new(std::io::Error::from(refused.kind()))).into(),
            )
        };
        let broken =
            || Status::from_error(std::io::Error::from(std::io::ErrorKind::ConnectionReset).into());
        let status_of = |error: Error| Status::from(error);
        let tell = Verdict::Tell;
        for (failure, change, read) in [
            (unreachable(), Verdict::FailOver, Verdict::FailOver),
            (status_of(Error::NoLeader), Verdict::FailOver, Verdict::FailOver),
            (broken(), tell(Error::TimeoutConnectionLost), Verdict::FailOver),
            (status_of(Error::Timeout), tell(Error::Timeout), Verdict::FailOver),
            (status_of(Error::Stopped), tell(Error::Stopped), Verdict::FailOver),
            (status_of(Error::Compacted), tell(Error::Compacted), tell(Error::Compacted)),
            (status_of(Error::NoSpace), tell(Error::NoSpace), tell(Error::NoSpace)),
        ] {
            assert_eq!(verdict(&failure, false), change, "{failure}");
            assert_eq!(verdict(&failure, true), read, "{failure}");
        }
    }

    #[test]
    fn grpc_errors_map_to_etcd_errors() {
        let large = Status::resource_exhausted(
            "grpc: received message larger than max (3000000 vs. 2097152)",
        );
        assert_eq!(error(&large), Error::RequestTooLarge);
        assert_eq!(error(&Status::deadline_exceeded("context deadline exceeded")), Error::Timeout);
    }
}
