//! Names and limits that nodes and their clients share.

/// Parameter with the status code of a request that failed inside a stream.
pub const STREAM_STATUS_CODE: &str = "starling_status_code";
/// Header in which `starling ui` tells the web UI the node's address, since the browser only knows that of the proxy.
pub const NODE_ADDRESS: &str = "x-starling-node-address";
/// Maximum number of requests in one call of `InferAll`, and most rows in one of `InferRows`.
pub const CALL_REQUESTS_MAX: usize = 1_000;
/// Largest call of `InferAll`. It is decoded on a data plane thread, where it delays other predictions.
pub const CALL_BYTES_MAX: usize = 256 * 1024;
/// Tells gRPC clients when to try again, in milliseconds.
pub const PUSHBACK: &str = "grpc-retry-pushback-ms";
/// Metadata of an error of `RemoveNode` that has one of the two values below.
pub const REMOVAL: &str = "starling-removal";
/// Only `if_safe` has prevented the removal.
pub const REMOVAL_LOSES_DATA: &str = "loses-data";
/// The node is still handing over its data.
pub const REMOVAL_IN_PROGRESS: &str = "goes-on";
/// Ends the message of [`REMOVAL_LOSES_DATA`]. Clients that prompt for confirmation leave it out.
pub const REMOVAL_WITHOUT_FLAG: &str = ", or accept the loss with --yes";

/// Whether the error's [`REMOVAL`] metadata has this value.
pub fn is_removal(status: &tonic::Status, value: &str) -> bool {
    status.metadata().get(REMOVAL).is_some_and(|found| found == value)
}
