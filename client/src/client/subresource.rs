//! Reading a part of an object that has a path of its own.

use bytes::Bytes;
use http::Method;
use kontiki_api::resources::ResourceKey;
use serde::de::DeserializeOwned;

use super::{Client, path_of};
use crate::error::Error;

impl Client {
    /// Reads a subresource, such as `scale`.
    pub async fn get_subresource<T: DeserializeOwned>(
        &self,
        key: ResourceKey,
        namespace: &str,
        name: &str,
        subresource: &str,
    ) -> Result<T, Error> {
        let path = format!("{}/{subresource}", path_of(key, namespace, name)?);
        self.decoded(Method::GET, path, "", Bytes::new()).await
    }
}
