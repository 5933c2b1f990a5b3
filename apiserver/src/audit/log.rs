//! The audit log: a policy and its backends. Each backend has a bounded queue. If a queue is full,
//! the event is dropped and counted instead of blocking the request.

use std::sync::Arc;

use prometheus_client::{metrics::counter::Counter, registry::Registry};
use serde_json::Value;
use tokio::sync::mpsc;

use super::{
    file::{self, FileSettings, LogFile},
    policy::Policy,
    webhook,
};

/// Capacity of each backend's event queue.
const QUEUE_CAPACITY: usize = 10_000;

/// A handle to the audit log. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Log {
    policy: Arc<Policy>,
    file: Option<mpsc::Sender<String>>,
    webhook: Option<mpsc::Sender<Value>>,
    events: Counter,
    errors: Counter,
}

impl Log {
    /// Creates a log without backends.
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        Self {
            policy: Arc::new(policy),
            file: None,
            webhook: None,
            events: Counter::default(),
            errors: Counter::default(),
        }
    }

    /// Adds a backend that appends JSON lines to a file.
    pub async fn with_file(self, settings: FileSettings) -> std::io::Result<Self> {
        let log_file = LogFile::open(settings).await?;
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(file::write(log_file, receiver, self.errors.clone()));
        Ok(Self { file: Some(sender), ..self })
    }

    /// Adds a webhook backend.
    #[must_use]
    pub fn with_webhook(self, settings: webhook::Settings) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(webhook::send(settings, receiver, self.errors.clone()));
        Self { webhook: Some(sender), ..self }
    }

    /// Registers the audit metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("apiserver_audit_event", "Audit events recorded", self.events.clone());
        registry.register("apiserver_audit_error", "Audit events dropped", self.errors.clone());
    }

    #[must_use]
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Queues an event for each backend, without blocking.
    pub fn record(&self, event: Value) {
        self.events.inc();
        let is_queued_for_file =
            self.file.as_ref().is_none_or(|file| file.try_send(format!("{event}\n")).is_ok());
        let is_queued_for_webhook =
            self.webhook.as_ref().is_none_or(|webhook| webhook.try_send(event).is_ok());
        if !is_queued_for_file || !is_queued_for_webhook {
            self.errors.inc();
        }
    }
}
