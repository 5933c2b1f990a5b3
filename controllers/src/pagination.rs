//! Paginated listing of a collection that has no informer, without holding all of it in memory.

use kontiki_api::resources::ResourceKey;
use kontiki_client::{Client, Error, ListParams};
use serde::de::DeserializeOwned;

/// Objects per list request.
const PAGE_SIZE: u32 = 500;

/// Calls `visit` for each object, page by page. An empty `namespace` or `field_selector` matches
/// everything.
pub async fn for_each<T: DeserializeOwned>(
    client: &Client,
    key: ResourceKey,
    namespace: &str,
    field_selector: &str,
    mut visit: impl FnMut(T),
) -> Result<(), Error> {
    let mut params = ListParams {
        limit: PAGE_SIZE,
        field_selector: field_selector.to_owned(),
        ..ListParams::default()
    };
    loop {
        let page = client.list::<T>(key, namespace, &params).await?;
        page.items.into_iter().for_each(&mut visit);
        params.continue_token = page.metadata.continue_token;
        if params.continue_token.is_empty() {
            return Ok(());
        }
    }
}
