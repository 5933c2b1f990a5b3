//! One method per RPC, except the watches. `api.proto` and `pods.proto` document the messages.

use futures::{Stream, StreamExt, stream};

use super::{
    Client, Error, ResponseStream,
    proto::{
        ApplyManyResponse, ApplyRequest, CreateRequest, DeleteCollectionRequest, DeleteRequest,
        DiscoverRequest, Discovery, ExecRequest, ExecResponse, ExecStart, GetRequest, ListRequest,
        ListResponse, LogsRequest, LogsResponse, Object, PatchRequest, PortForwardRequest,
        PortForwardResponse, PortForwardStart, Table, TableRequest, UpdateRequest, WriteResponse,
        exec_request, port_forward_request,
    },
    retry::Access::{Read, Write},
};

/// The page size of [`Client::list_all`] if the request has no limit.
const PAGE_SIZE: i64 = 500;

impl Client {
    /// Returns one object or subresource.
    pub async fn get(&self, request: GetRequest) -> Result<Object, Error> {
        self.unary("/kontiki.api.v1.Resources/Get", Read, request).await
    }

    /// Returns one page of objects, or all of them if the request has no limit.
    pub async fn list(&self, request: ListRequest) -> Result<ListResponse, Error> {
        self.unary("/kontiki.api.v1.Resources/List", Read, request).await
    }

    /// Returns the objects of all pages. The request's limit is the page size; the default is 500.
    pub async fn list_all(&self, mut request: ListRequest) -> Result<ListResponse, Error> {
        if request.limit == 0 {
            request.limit = PAGE_SIZE;
        }
        let mut items = Vec::new();
        loop {
            let mut page = self.list(request.clone()).await?;
            items.append(&mut page.items);
            if page.r#continue.is_empty() {
                return Ok(ListResponse { items, ..page });
            }
            // The continue token encodes the resource version, and the server rejects a request
            // that sets both.
            request.r#continue = page.r#continue;
            request.resource_version.clear();
            request.resource_version_match.clear();
        }
    }

    /// Creates an object, or posts to a subresource such as `eviction`.
    pub async fn create(&self, request: CreateRequest) -> Result<WriteResponse, Error> {
        self.unary("/kontiki.api.v1.Resources/Create", Write, request).await
    }

    /// Replaces an object or subresource.
    pub async fn update(&self, request: UpdateRequest) -> Result<WriteResponse, Error> {
        self.unary("/kontiki.api.v1.Resources/Update", Write, request).await
    }

    /// Changes part of an object or subresource.
    pub async fn patch(&self, request: PatchRequest) -> Result<WriteResponse, Error> {
        self.unary("/kontiki.api.v1.Resources/Patch", Write, request).await
    }

    /// Server-side apply. The request needs a field manager.
    pub async fn apply(&self, request: ApplyRequest) -> Result<WriteResponse, Error> {
        self.unary("/kontiki.api.v1.Resources/Apply", Write, request).await
    }

    /// Applies many objects, with one response for each, in order. [`Error::from`] converts the
    /// error of an object.
    ///
    /// If the stream itself fails, the objects without a response may or may not have been applied.
    pub async fn apply_many(
        &self,
        requests: impl Stream<Item = ApplyRequest> + Send + 'static,
    ) -> Result<ResponseStream<ApplyManyResponse>, Error> {
        self.bidirectional("/kontiki.api.v1.Resources/ApplyMany", requests.boxed()).await
    }

    /// Deletes an object.
    pub async fn delete(&self, request: DeleteRequest) -> Result<WriteResponse, Error> {
        self.unary("/kontiki.api.v1.Resources/Delete", Write, request).await
    }

    /// Deletes the objects that match the selectors, and returns them.
    pub async fn delete_collection(
        &self,
        request: DeleteCollectionRequest,
    ) -> Result<ListResponse, Error> {
        self.unary("/kontiki.api.v1.Resources/DeleteCollection", Write, request).await
    }

    /// Returns one object or one page as the columns that `kubectl get` prints.
    pub async fn get_table(&self, request: TableRequest) -> Result<Table, Error> {
        self.unary("/kontiki.api.v1.Resources/GetTable", Read, request).await
    }

    /// Returns the server's version and all resources that it serves.
    pub async fn discover(&self) -> Result<Discovery, Error> {
        self.unary("/kontiki.api.v1.Resources/Discover", Read, DiscoverRequest::default()).await
    }

    /// Streams a container's log. The stream does not resume.
    pub async fn logs(&self, request: LogsRequest) -> Result<ResponseStream<LogsResponse>, Error> {
        self.server_streaming("/kontiki.api.v1.Pods/Logs", request).await
    }

    /// Runs a command in a container. `input` has the standard input and terminal sizes; the last
    /// response is the exit code.
    pub async fn exec(
        &self,
        start: ExecStart,
        input: impl Stream<Item = ExecRequest> + Send + 'static,
    ) -> Result<ResponseStream<ExecResponse>, Error> {
        let start = ExecRequest { message: Some(exec_request::Message::Start(start)) };
        self.bidirectional("/kontiki.api.v1.Pods/Exec", stream::iter([start]).chain(input).boxed())
            .await
    }

    /// Attaches to a container's main process; otherwise like [`Client::exec`].
    pub async fn attach(
        &self,
        start: ExecStart,
        input: impl Stream<Item = ExecRequest> + Send + 'static,
    ) -> Result<ResponseStream<ExecResponse>, Error> {
        let start = ExecRequest { message: Some(exec_request::Message::Start(start)) };
        self.bidirectional(
            "/kontiki.api.v1.Pods/Attach",
            stream::iter([start]).chain(input).boxed(),
        )
        .await
    }

    /// Forwards one TCP connection to a pod's port. The end of `input` half-closes the connection.
    pub async fn port_forward(
        &self,
        start: PortForwardStart,
        input: impl Stream<Item = PortForwardRequest> + Send + 'static,
    ) -> Result<ResponseStream<PortForwardResponse>, Error> {
        let start =
            PortForwardRequest { message: Some(port_forward_request::Message::Start(start)) };
        self.bidirectional(
            "/kontiki.api.v1.Pods/PortForward",
            stream::iter([start]).chain(input).boxed(),
        )
        .await
    }
}
