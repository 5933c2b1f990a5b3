//! List, then watch, and list again when the resource version expires: the input of a controller.

use std::ops::Range;

use futures::{StreamExt, stream};

use super::{
    Client, Error, ResponseStream,
    proto::{ListRequest, Object, WatchEvent, WatchRequest},
    retry::JITTER,
};
use crate::watcher::{Recovery, Source, Watcher};

/// An item of [`Client::list_and_watch`].
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// All current objects. An object that was reported earlier and is missing here has been
    /// deleted.
    Listed(Vec<Object>),
    /// An object was created or modified, or has started to match the selectors.
    Applied(Object),
    /// An object was deleted, or has stopped matching the selectors.
    Deleted(Object),
}

impl Client {
    /// Streams [`Change::Listed`], then every change, and `Listed` again whenever the watch's
    /// resource version has expired.
    ///
    /// The stream ends with an error if the first list fails. After that,
    /// [transient](Error::is_transient) errors are retried and other errors end the stream.
    #[must_use]
    pub fn list_and_watch(&self, request: ListRequest) -> ResponseStream<Change> {
        let state = Watcher::new(
            ListWatch { client: self.clone(), request, list_resource_version: None },
            None,
        );
        stream::try_unfold(state, |mut state| async move { Ok(Some((state.next().await?, state))) })
            .fuse()
            .boxed()
    }
}

struct ListWatch {
    client: Client,
    request: ListRequest,
    /// The resource version of the latest list.
    list_resource_version: Option<String>,
}

impl Source for ListWatch {
    type Item = Change;
    type Stream = ResponseStream<WatchEvent>;
    type Error = Error;
    const JITTER: Range<f64> = JITTER;

    async fn list(&mut self) -> Result<Option<Change>, Error> {
        let request = self.request.clone();
        // A relist must read the latest state, because a stale list could revert changes that were
        // already reported.
        self.request.resource_version.clear();
        self.request.resource_version_match.clear();
        self.request.r#continue.clear();
        let list = Box::pin(self.client.list_all(request)).await?;
        self.list_resource_version = Some(list.resource_version);
        Ok(Some(Change::Listed(list.items)))
    }

    async fn open(&mut self) -> Result<Self::Stream, Error> {
        let request = WatchRequest {
            resource: self.request.resource.clone(),
            label_selector: self.request.label_selector.clone(),
            field_selector: self.request.field_selector.clone(),
            resource_version: self.list_resource_version.clone().unwrap_or_default(),
            encoding: self.request.encoding,
            ..Default::default()
        };
        // This stream resumes by itself, and ends only with an error that is not transient.
        Box::pin(self.client.watch(request)).await
    }

    async fn next(&mut self, events: &mut Self::Stream) -> Result<Option<Change>, Error> {
        while let Some(event) = events.next().await.transpose()? {
            if let Some(object) = event.object {
                return Ok(Some(if event.r#type == "DELETED" {
                    Change::Deleted(object)
                } else {
                    Change::Applied(object)
                }));
            }
        }
        Ok(None)
    }

    fn recovery(&self, error: &Error) -> Recovery {
        if error.is_gone() {
            Recovery::Relist
        } else if self.list_resource_version.is_some() && error.is_transient() {
            tracing::warn!(%error, "cannot list and watch; retrying");
            Recovery::Resume
        } else {
            Recovery::Fail
        }
    }
}
