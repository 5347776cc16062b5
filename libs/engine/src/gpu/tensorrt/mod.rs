//! Prepares TensorRT for a version that answers requests. TensorRT builds an engine for the shapes of a profile while
//! the session is opened. Without a profile it would build one, for minutes, in each request with a new shape.

mod engine_cache;
mod shape_profile;

use std::path::{Path, PathBuf};

use ort::ep::TensorRT;
use starling_domain::Signature;

pub(crate) use self::shape_profile::ShapeProfile;
pub use self::shape_profile::ShapeRange;
use crate::EngineContext;
use crate::gpu::gpu_options::GpuOptions;

/// How the runs of a version that answers requests are formed.
#[derive(Debug, Clone, Copy)]
pub enum RunRows {
    /// Requests are joined and split, so that a run has at most this many rows.
    AtMost(usize),
    /// Each request is one run.
    OfRequest,
}

/// The TensorRT options of one session.
#[derive(Debug)]
pub(crate) struct EnginePlan {
    pub(crate) profile: ShapeProfile,
    cache: Option<PathBuf>,
}

impl EnginePlan {
    /// `model` is a path in the node's store, which has the model's digest in it. The error explains why there is no
    /// profile. Blocking.
    pub(crate) fn new(
        runtime: &EngineContext,
        model: &Path,
        signature: &Signature,
        options: &GpuOptions,
        rows: RunRows,
    ) -> Result<Self, String> {
        let profile = ShapeProfile::new(&signature.native().inputs, &options.shapes, rows)?;
        if let Some(warning) =
            profile.check_names(options.needs_tensorrt()).map_err(|error| error.to_string())?
        {
            tracing::warn!("{warning}");
        }
        // ONNX Runtime names an engine after the graph and not the weights, so versions must not share a folder.
        let key = format!("{model:?} {profile:?} {} {:?}", options.fp16, runtime.describe());
        let cache = runtime.engine_cache().and_then(|root| {
            engine_cache::folder(root, &key)
                .inspect_err(|error| tracing::warn!(%error, ?root, "TensorRT's engine is not kept on disk"))
                .ok()
        });
        Ok(Self { profile, cache })
    }

    pub(crate) fn add_to(&self, mut provider: TensorRT) -> TensorRT {
        if let Some([min, opt, max]) = self.profile.as_options() {
            provider = provider
                .with_profile_min_shapes(min)
                .with_profile_opt_shapes(opt)
                .with_profile_max_shapes(max);
        }
        match &self.cache {
            Some(folder) => provider.with_engine_cache(true).with_engine_cache_path(folder.display()),
            None => provider,
        }
    }

    /// Deletes the stored engine, which another release of TensorRT may have built. Returns whether there was one.
    pub(crate) fn discard_engine(&self) -> bool {
        self.cache.as_deref().is_some_and(engine_cache::clear)
    }
}
