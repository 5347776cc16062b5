//! Types and services of Starling's APIs, which are generated from the `.proto` files.
//!
//! Tensor data has the type [`bytes::Bytes`], so decoding does not copy it.

#![allow(unreachable_pub, clippy::all, rust_2018_idioms)]

pub mod codec;
mod enum_words;
mod parameters;

/// The Open Inference Protocol v2 with Triton's extensions.
pub mod inference {
    tonic::include_proto!("inference");
}

/// Starling's own packages. Their modules are nested like the protobuf packages.
mod starling {
    pub mod admin {
        pub mod v1 {
            tonic::include_proto!("starling.admin.v1");
        }
    }
    pub mod feedback {
        pub mod v1 {
            tonic::include_proto!("starling.feedback.v1");
        }
    }
    pub mod messages {
        pub mod v1 {
            tonic::include_proto!("starling.messages.v1");
        }
    }
    pub mod record {
        pub mod v1 {
            tonic::include_proto!("starling.record.v1");
        }
    }
    pub mod peer {
        pub mod v1 {
            tonic::include_proto!("starling.peer.v1");
        }
    }
}

/// API for administration.
pub use starling::admin::v1 as admin;
/// API for feedback about predictions.
pub use starling::feedback::v1 as feedback;
/// Predictions for many messages in one call.
pub use starling::messages::v1 as messages;
/// Services between nodes.
pub use starling::peer::v1 as peer;
/// Records of predictions that nodes write.
pub use starling::record::v1 as record;

/// The encoded `FileDescriptorSet` of all APIs, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
