//! Controller contexts: the state that all controllers share, and the declaration of the kinds that
//! one controller reads.
//!
//! [`context!`] is the only place where a controller names its kinds. It gives the controller a
//! field for each cache and makes it wait until those caches have synced. Reading an undeclared
//! kind does not compile, because the field does not exist.

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use kontiki_client::{Client, events::Recorder};
use kontiki_host::lasting_failures::{Operation, Scope};
use tokio_util::sync::CancellationToken;

use crate::{
    Options,
    deletions::Deletions,
    expectations::{self, Expectations},
    informers::{Dependencies, Informers},
    run::Start,
    shared_informer::AnyInformer,
    status_coalescer::StatusCoalescer,
};

/// How long startup waits for all informer caches to sync. The wait is bounded because a single
/// unreadable stored object fails every list of its kind.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// The default source of events.
const COMPONENT: &str = "kube-controller-manager";

/// A controller's client, and the state that all controllers share during one term of leadership.
/// It gives access to no cache.
///
/// It is also the context of a controller that reads no shared cache, and of helpers that only call
/// the API.
pub struct BaseContext {
    /// The controller manager's configuration. Its client is this controller's, and valid only
    /// during this term.
    pub options: Options,
    pub recorder: Recorder,
    /// Notifies subscribers of deleted objects.
    pub deletions: Arc<Deletions>,
    /// Pods that were created but are not in the cache yet.
    pub expectations: Arc<Expectations>,
    /// This controller's deferred status writes.
    pub status_coalescer: StatusCoalescer,
    /// The shared informers; [`Dependencies`] hands out their caches.
    pub informers: Arc<Informers>,
}

impl BaseContext {
    fn new(options: Options, cancel: &CancellationToken) -> Self {
        let recorder = Recorder::start(options.client.clone(), COMPONENT, "", cancel.clone());
        let informers = Arc::new(Informers::new(&options.client));
        Self {
            options,
            recorder,
            deletions: Arc::default(),
            expectations: Arc::default(),
            status_coalescer: StatusCoalescer::default(),
            informers,
        }
    }

    /// Returns a context with the same shared state, whose requests and events are those of the
    /// controller `name`.
    fn for_controller(&self, name: &'static str, cancel: &CancellationToken) -> Self {
        let client = self.client().for_controller(name);
        Self {
            recorder: Recorder::start(client.clone(), COMPONENT, "", cancel.clone()),
            options: Options { client, ..self.options.clone() },
            deletions: Arc::clone(&self.deletions),
            expectations: Arc::clone(&self.expectations),
            status_coalescer: StatusCoalescer::default(),
            informers: Arc::clone(&self.informers),
        }
    }

    pub fn client(&self) -> &Client {
        &self.options.client
    }
}

/// The context that a controller's `start` function receives. Implement it with [`context!`].
pub trait ControllerContext: Send + Sync + 'static {
    /// Obtains the informers, which registers them in `dependencies`.
    fn create(dependencies: &mut Dependencies) -> Arc<Self>;
}

impl ControllerContext for BaseContext {
    fn create(dependencies: &mut Dependencies) -> Arc<Self> {
        dependencies.base()
    }
}

/// Declares a controller's context: a struct with one field for each named informer, which
/// dereferences to [`BaseContext`].
///
/// ```text
/// context!(Context reads quotas; events pods, services);
/// ```
///
/// The names are those in [`crate::informers`]. The controller runs only after the kinds under
/// `reads` have synced. For the optional kinds under `events` it can register event handlers, but
/// cannot read the cache and does not wait.
macro_rules! context {
    ($(#[$doc:meta])* $name:ident reads $($read:ident),+ $(; events $($event:ident),+)?) => {
        $(#[$doc])*
        #[doc = "The informers that the controller uses."]
        pub struct $name {
            base: ::std::sync::Arc<$crate::context::BaseContext>,
            $($read: ::std::sync::Arc<$crate::shared_informer::SharedInformer<$crate::informers::object::$read>>,)+
            $($($event: $crate::shared_informer::Events<$crate::informers::object::$event>,)+)?
        }

        impl $crate::context::ControllerContext for $name {
            fn create(dependencies: &mut $crate::informers::Dependencies) -> ::std::sync::Arc<Self> {
                ::std::sync::Arc::new(Self {
                    base: dependencies.base(),
                    $($read: dependencies.read(&$crate::informers::select::$read()),)+
                    $($($event: dependencies.events(&$crate::informers::select::$event()),)+)?
                })
            }
        }

        impl ::std::ops::Deref for $name {
            type Target = $crate::context::BaseContext;

            fn deref(&self) -> &Self::Target {
                &self.base
            }
        }
    };
}
pub(crate) use context;

type Prepare = dyn Fn(&Arc<BaseContext>, CancellationToken) -> BoxFuture<'static, ()> + Send + Sync;

/// A controller with the type of its context erased.
pub struct Controller(Box<Prepare>);

impl Controller {
    /// Wraps a `start` function. The future that it returns is first polled when the kinds that `C`
    /// reads have synced.
    pub fn new<C: ControllerContext>(start: Start<C>) -> Self {
        Self(Box::new(move |base, cancel| {
            let mut dependencies = Dependencies::new(base);
            let task = start(&C::create(&mut dependencies), cancel.clone());
            Box::pin(async move {
                dependencies.synced().await;
                // The wait also ends when the informers stop.
                if !cancel.is_cancelled() {
                    task.await;
                }
            })
        }))
    }

    /// Makes the controller send its requests under the identity `name`. The shared informers keep
    /// the controller manager's.
    pub fn with_identity(self, name: &'static str) -> Self {
        let prepare = self.0;
        Self(Box::new(move |base, cancel| {
            prepare(&Arc::new(base.for_controller(name, &cancel)), cancel)
        }))
    }
}

/// A first list that does not complete. Its subject is the resource.
pub(crate) const SYNC_CACHE: Operation = Operation::new(
    Scope::Controllers,
    "fill a cache",
    "the controllers that read it wait until `kontiki get` can list it",
);
pub(crate) const SYNC_ERROR: &str = "the list has not succeeded";

/// Starts the informers and runs the controllers until `cancel` is cancelled.
pub async fn lead(options: Options, controllers: Vec<Controller>, cancel: CancellationToken) {
    let _failures = Scope::Controllers.clear_on_drop();
    let base = Arc::new(BaseContext::new(options, &cancel));
    // Register this handler first, so that a pod event satisfies its owner's expectation before the
    // owner is enqueued.
    expectations::listen(&expectations::Context::create(&mut Dependencies::new(&base)));
    let tasks: Vec<_> =
        controllers.iter().map(|controller| controller.0(&base, cancel.clone())).collect();
    let mut syncs = Vec::new();
    for informer in base.informers.all() {
        informer.start(cancel.clone());
        syncs.push(wait_for_sync(informer));
    }
    tokio::select! {
        _ = join_all(syncs) => {}
        () = cancel.cancelled() => return,
    }
    let late_syncs = base.informers.all().into_iter().map(|informer| async move {
        informer.synced().await;
        SYNC_CACHE.resolve(informer.key().plural);
    });
    tokio::join!(join_all(tasks), cancel.run_until_cancelled(join_all(late_syncs)));
}

async fn wait_for_sync(informer: &dyn AnyInformer) {
    if tokio::time::timeout(INITIAL_SYNC_TIMEOUT, informer.synced()).await.is_err() {
        let resource = informer.key().plural;
        SYNC_CACHE.fail(resource, SYNC_ERROR);
        tracing::warn!(
            resource,
            "informer cache has not synced; starting the controllers that do not read it"
        );
    }
}
