//! Parts of the protocol that are deliberately not supported, each with the reason and an alternative. gRPC
//! clients get UNIMPLEMENTED and REST clients get 501. The server's list of extensions contains none of them.

use starling_engine::InferError;
use tonic::Status;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unsupported {
    SharedMemory,
    Trace,
    Logging,
    Generate,
    Sequences,
}

impl Unsupported {
    /// Creates the error. `part` is the part of the request that asks for the feature.
    pub fn error_for(self, part: &str) -> InferError {
        InferError::Unimplemented(format!("{part}: {}", self.text()))
    }

    pub fn text(self) -> &'static str {
        match self {
            Self::SharedMemory => {
                "shared memory is not supported: a request may run on another node; send the contents in raw_input_contents, over REST as binary tensor data"
            }
            Self::Trace => {
                "trace settings are not supported: every response names its request in x-request-id, as \
                 do the log lines of the request, and its prediction id in the parameter \
                 starling_decision, which `starling explain` takes"
            }
            Self::Logging => {
                "log settings cannot be changed over the wire: set log_level and log_format where the node is started"
            }
            Self::Generate => {
                "generate is not supported: models take and give tensors; send them to infer, or over one gRPC stream to ModelStreamInfer"
            }
            Self::Sequences => {
                "sequences are not supported: no state is kept between requests; give the state to the model as an input and take it back as an output"
            }
        }
    }
}

impl From<Unsupported> for Status {
    fn from(part: Unsupported) -> Self {
        Self::unimplemented(part.text())
    }
}
