//! Replaces the commands for tables in a build without the feature `tables`, such as that of the demo.

use std::path::Path;

use clap::Args;
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_serving::request_schema::RequestSchema;

use super::CliError;

/// Takes any arguments, so that the reason is given for all of them.
#[derive(Debug, Args)]
#[command(disable_help_flag = true, disable_version_flag = true)]
pub struct AnyArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    all: Vec<String>,
}

pub fn left_out() -> CliError {
    CliError::Local("this build leaves tables out; `make release` builds all of it".to_owned())
}

pub fn is_table(_path: &Path) -> bool {
    false
}

pub async fn read(
    _path: &Path,
    _inputs: &[TensorMetadata],
    _schema: Option<&RequestSchema>,
) -> Result<ModelInferRequest, CliError> {
    Err(left_out())
}
