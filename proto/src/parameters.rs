//! Shorthands for the parameters and inputs of the Open Inference Protocol.

use std::borrow::Cow;

use bytes::Bytes;

use crate::inference::infer_parameter::ParameterChoice::{
    self, BoolParam, DoubleParam, Int64Param, StringParam, Uint64Param,
};
use crate::inference::model_infer_request::InferInputTensor;
use crate::inference::{InferParameter, ModelInferRequest};

impl From<ParameterChoice> for InferParameter {
    fn from(choice: ParameterChoice) -> Self {
        Self { parameter_choice: Some(choice) }
    }
}

impl InferParameter {
    pub const TRUE: Self = Self { parameter_choice: Some(BoolParam(true)) };

    pub fn text(text: impl Into<String>) -> Self {
        StringParam(text.into()).into()
    }

    pub fn as_text(&self) -> Option<&str> {
        if let Some(StringParam(text)) = &self.parameter_choice { Some(text) } else { None }
    }

    /// Clients send whole numbers as either `int64` or `uint64`. `None` for a negative number, and for other values.
    pub fn as_unsigned(&self) -> Option<u64> {
        match self.parameter_choice {
            Some(Int64Param(number)) => number.try_into().ok(),
            Some(Uint64Param(number)) => Some(number),
            _ => None,
        }
    }
}

impl ParameterChoice {
    /// The value as people write it. A float has the fewest digits that identify it.
    pub fn to_text(&self) -> Cow<'_, str> {
        match self {
            StringParam(text) => text.into(),
            BoolParam(flag) => if *flag { "true" } else { "false" }.into(),
            Int64Param(number) => number.to_string().into(),
            Uint64Param(number) => number.to_string().into(),
            DoubleParam(number) => number.to_string().into(),
        }
    }
}

impl ModelInferRequest {
    /// Adds an input to a request whose contents are raw.
    pub fn push_raw(&mut self, name: &str, datatype: &str, shape: Vec<i64>, raw: impl Into<Bytes>) {
        let name = name.to_owned();
        let datatype = datatype.to_owned();
        self.inputs.push(InferInputTensor { name, datatype, shape, ..InferInputTensor::default() });
        self.raw_input_contents.push(raw.into());
    }
}
