//! Replaces `starling run` in a build without the feature `tables`, such as that of the demo.

const REASON: &str = "this build leaves tables out; `make release` builds all of it";

pub mod run {
    use clap::Args;

    use super::REASON;
    use crate::cli::CliError;

    /// Takes any arguments, so that the reason is given for all of them.
    #[derive(Debug, Args)]
    #[command(disable_help_flag = true, disable_version_flag = true)]
    pub struct RunArgs {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
        all: Vec<String>,
    }

    pub mod ci {
        pub use super::RunArgs as CiArgs;
        pub use super::compare::run;
    }

    pub mod compare {
        use super::super::REASON;
        use crate::cli::CliError;

        pub use super::RunArgs as CompareArgs;

        pub fn run(_server: &str, _args: CompareArgs) -> Result<(), CliError> {
            Err(CliError::Local(REASON.to_owned()))
        }
    }

    pub mod drift {
        pub use super::RunArgs as DriftArgs;
        pub use super::compare::run;
    }

    pub fn run(_server: &str, _args: RunArgs) -> Result<(), CliError> {
        Err(CliError::Local(REASON.to_owned()))
    }
}

pub mod worker {
    pub mod jobs {
        use super::super::REASON;
        use crate::cli::CliError;

        pub fn run() -> Result<(), CliError> {
            Err(CliError::Local(REASON.to_owned()))
        }
    }

    pub use jobs as explain;
    pub use jobs as record;
    pub use jobs as schema_check;
}

pub mod table_request {
    use std::path::Path;

    use starling_proto::inference::ModelInferRequest;
    use starling_proto::inference::model_metadata_response::TensorMetadata;

    use super::REASON;
    use crate::cli::CliError;

    pub fn is_table(_path: &Path) -> bool {
        false
    }

    pub async fn read(_path: &Path, _inputs: &[TensorMetadata]) -> Result<ModelInferRequest, CliError> {
        Err(CliError::Local(REASON.to_owned()))
    }
}
