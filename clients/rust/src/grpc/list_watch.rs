//! List, then watch, and list again when the resource version expires: the input of a controller.

use futures::{StreamExt, stream};

use super::{
    Client, Error, ResponseStream,
    proto::{ListRequest, Object, WatchEvent, WatchRequest},
    retry::JITTER,
};
use crate::retry::back_off;

/// An item of [`Client::list_and_watch`].
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// All current objects. An object that was reported earlier and is missing here has been deleted.
    Listed(Vec<Object>),
    /// An object was created or modified, or has started to match the selectors.
    Applied(Object),
    /// An object was deleted, or has stopped matching the selectors.
    Deleted(Object),
}

impl Client {
    /// Streams [`Change::Listed`], then every change, and `Listed` again whenever the watch's resource version has expired.
    ///
    /// The stream ends with an error if the first list fails. After that, [transient](Error::is_transient) errors are retried and
    /// other errors end the stream.
    #[must_use]
    pub fn list_and_watch(&self, request: ListRequest) -> ResponseStream<Change> {
        let state = ListWatch { client: self.clone(), request, phase: Phase::FirstList, retries: 0 };
        stream::try_unfold(state, |mut state| async move { Ok(Some((state.next().await?, state))) }).fuse().boxed()
    }
}

struct ListWatch {
    client: Client,
    request: ListRequest,
    phase: Phase,
    retries: u32,
}

enum Phase {
    FirstList,
    Relist,
    Listed { resource_version: String },
    Watching(ResponseStream<WatchEvent>),
}

impl ListWatch {
    async fn next(&mut self) -> Result<Change, Error> {
        loop {
            match self.step().await {
                Ok(Some(change)) => return Ok(change),
                Ok(None) => continue,
                Err(error) if error.is_gone() => self.phase = Phase::Relist,
                Err(error) if error.is_transient() && !matches!(self.phase, Phase::FirstList) => {
                    tracing::warn!(%error, "cannot list and watch; retrying");
                }
                Err(error) => return Err(error),
            }
            back_off(&mut self.retries, JITTER).await;
        }
    }

    async fn step(&mut self) -> Result<Option<Change>, Error> {
        match &mut self.phase {
            Phase::FirstList | Phase::Relist => {
                let request = self.request.clone();
                // A relist must read the latest state, because a stale list could revert changes that were already reported.
                self.request.resource_version.clear();
                self.request.resource_version_match.clear();
                self.request.r#continue.clear();
                let list = Box::pin(self.client.list_all(request)).await?;
                self.phase = Phase::Listed { resource_version: list.resource_version };
                Ok(Some(Change::Listed(list.items)))
            }
            Phase::Listed { resource_version } => {
                let request = WatchRequest {
                    resource: self.request.resource.clone(),
                    label_selector: self.request.label_selector.clone(),
                    field_selector: self.request.field_selector.clone(),
                    resource_version: resource_version.clone(),
                    encoding: self.request.encoding,
                    ..Default::default()
                };
                self.phase = Phase::Watching(Box::pin(self.client.watch(request)).await?);
                Ok(None)
            }
            Phase::Watching(events) => {
                let Some(event) = events.next().await.transpose()? else {
                    self.phase = Phase::Relist;
                    return Ok(None);
                };
                self.retries = 0;
                Ok(event.object.map(if event.r#type == "DELETED" { Change::Deleted } else { Change::Applied }))
            }
        }
    }
}
