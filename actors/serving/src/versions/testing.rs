//! Helpers for the tests of this crate: those of the engine, and hosts that run the small models.

#[path = "../../../../libs/engine/src/testing.rs"]
#[allow(dead_code)]
mod models;

use std::sync::Arc;

use starling_domain::models::VersionSettings;

pub(crate) use self::models::*;
use crate::scheduling::queue::QueueDefaults;
use crate::versions::host::{LoadedVersion, VersionHost};

/// A host with a separate registry.
pub(crate) async fn host() -> VersionHost {
    VersionHost::start(runtime(), &prometheus::Registry::new()).await.unwrap()
}

/// A host for a data plane of one core, for use with [`on_a_core`].
pub(crate) async fn host_for_a_core() -> VersionHost {
    host_for_cores(1).await
}

/// A host for a data plane of several cores, for use with [`on_core`].
pub(crate) async fn host_for_cores(cores: usize) -> VersionHost {
    VersionHost::start_with(runtime(), &prometheus::Registry::new(), QueueDefaults::default(), cores, None)
        .await
        .unwrap()
}

/// Runs the future on a thread that is core 0 of the data plane, alongside the caller's runtime, as on a real
/// node. That runtime needs several threads.
pub(crate) async fn on_a_core<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    on_core(0, future).await
}

/// Like [`on_a_core`], on core `index`.
pub(crate) async fn on_core<T: Send + 'static>(
    index: usize,
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        crate::scheduling::local::core::enter(index);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _ = sender.send(runtime.block_on(future));
    });
    receiver.await.expect("the future panicked on its core")
}

/// Loads `tests/models/testdata/NAME.onnx` as version 1 of model NAME.
pub(crate) async fn load(host: &VersionHost, name: &str, settings: VersionSettings) -> Arc<LoadedVersion> {
    let file = model_file(name);
    let signature = Arc::new(runtime().inspect(&file, &settings).unwrap().signature);
    host.load(key(name), file, signature, settings).await.unwrap()
}
