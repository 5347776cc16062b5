//! The frames between the node and the process of a model. `starling_runner/serving/wire.py` is the other side, and
//! describes them.

use std::collections::BTreeMap;
use std::io::{self, Read};

use bytes::{Buf, Bytes};
use serde::Serialize;
use starling_reason::Reason;

use super::breakage::{Blame, Evidence};
use crate::error::DeclinedStatus;
use crate::remote::{BodyForm, RawBody};
use crate::runs::run_error::RunError;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::input_rules::parameters_json;

/// A frame starts with the length of its contents and its kind, each a little-endian `u32`.
const HEADER_BYTES: usize = 8;

// The kinds of frames. A reply of any other kind is a failure.
const RUN: u32 = 1;
const RESPONSE: u32 = 2;
const REFUSED: u32 = 3;
const WRONG_INPUT: u32 = 5;
const DECLINED_400: u32 = 6;
const DECLINED_422: u32 = 7;
const TRACEBACK: u32 = 8;
const EXTRA_NAMES: u32 = 9;
const OFFER: u32 = 10;
const CALL: u32 = 11;
const BLAME: u32 = 12;
/// Largest frame that a process may send. Tensors are in the shared memory.
const FRAME_BYTES_MAX: u32 = 64 << 20;

/// Where a tensor is in the shared memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TensorLocation {
    pub offset: u64,
    pub bytes: u64,
    pub shape: Vec<i64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Answer(Vec<u8>),
    Error(RunError),
    /// Is sent before the error that it belongs to.
    Traceback(String),
    /// Is also sent before its error, if the exception points to the request or to the process.
    Blame(Blame),
    /// The names of output fields that the model did not return for its sample. The next response ends with them.
    ExtraNames(Vec<String>),
    /// The process waits for the output of a native call.
    Call(CallFrame),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CallFrame {
    /// The index of the plan among the accepted offers.
    pub plan: usize,
    pub rows: usize,
    /// The raw contents of each input.
    pub inputs: Vec<Bytes>,
}

impl CallFrame {
    fn read(mut contents: Bytes) -> Option<Self> {
        let plan = contents.try_get_u32_le().ok()? as usize;
        let rows = contents.try_get_u32_le().ok()? as usize;
        let mut inputs = Vec::new();
        while !contents.is_empty() {
            let bytes = contents.try_get_u32_le().ok()? as usize;
            inputs.push((1..=contents.len()).contains(&bytes).then(|| contents.split_to(bytes))?);
        }
        Some(Self { plan, rows, inputs })
    }
}

/// Follows the tensors of a run as JSON, unless it is empty.
#[derive(Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub(super) struct RunExtras {
    /// Indexes of the optional inputs that are left out.
    pub absent: Vec<usize>,
    /// Indexes of the inputs that are FP64 instead of their own type.
    floats: Vec<usize>,
    /// The type of each packed column, such as `INT64[]`, by the index of its input.
    packed: BTreeMap<usize, String>,
    /// A JSON object.
    parameters: Option<String>,
    /// The rows are made up, so whatever the model prints about them is dropped.
    pub is_quiet: bool,
    /// The optional outputs, such as `decision_function`, that some request of the run asks for.
    pub scores: Vec<&'static str>,
    /// Set if the only tensor is a message for a class of MLServer.
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<MessageDetails>,
}

#[derive(Debug, PartialEq, Eq, Hash, Serialize)]
struct MessageDetails {
    is_grpc: bool,
    headers: BTreeMap<String, String>,
}

impl RunExtras {
    pub(super) fn for_message(message: &RawBody) -> Self {
        let is_grpc = message.form() == BodyForm::GrpcMessage;
        Self {
            message: Some(MessageDetails { is_grpc, headers: message.headers.clone() }),
            ..Self::default()
        }
    }

    /// Describes a request to a model that has this number of inputs.
    pub(super) fn new(inputs: usize, request: &CheckedRequest) -> Self {
        let indexes = |predicate: fn(&CheckedInput) -> bool| {
            (0..inputs).filter(|index| predicate(&request.inputs[*index])).collect()
        };
        let parameters =
            parameters_json(inputs, request).map(|json| String::from_utf8_lossy(json).into_owned());
        let packing = |(position, input): (usize, &CheckedInput)| match &input.data {
            InputData::Packed(packing, _) => Some((position, packing.to_parameter())),
            _ => None,
        };
        Self {
            packed: request.inputs.iter().enumerate().filter_map(packing).collect(),
            absent: indexes(CheckedInput::is_absent),
            floats: indexes(CheckedInput::has_floats),
            parameters,
            ..Self::default()
        }
    }
}

pub(super) fn run_frame(inputs: &[TensorLocation], extras: &RunExtras) -> Vec<u8> {
    let mut frame = vec![0; HEADER_BYTES];
    for TensorLocation { offset, bytes, shape } in inputs {
        frame.extend(offset.to_le_bytes());
        frame.extend(bytes.to_le_bytes());
        frame.extend((shape.len() as u32).to_le_bytes());
        frame.extend(shape.iter().flat_map(|length| length.to_le_bytes()));
    }
    if *extras != RunExtras::default() {
        frame.extend(serde_json::to_vec(extras).unwrap_or_default());
    }
    with_header(RUN, frame)
}

/// Asks for the next offer. `refusal` is the reason why the last one was not accepted.
pub(super) fn offer_frame(refusal: Option<&str>) -> Vec<u8> {
    with_header(OFFER, [&[0; HEADER_BYTES], refusal.unwrap_or_default().as_bytes()].concat())
}

pub(super) fn call_output_frame(output: &[u8]) -> Vec<u8> {
    with_header(RESPONSE, [&[0; HEADER_BYTES], output].concat())
}

/// `frame` begins with space for the header.
fn with_header(kind: u32, mut frame: Vec<u8>) -> Vec<u8> {
    let contents_bytes = (frame.len() - HEADER_BYTES) as u32;
    frame[..4].copy_from_slice(&contents_bytes.to_le_bytes());
    frame[4..HEADER_BYTES].copy_from_slice(&kind.to_le_bytes());
    frame
}

pub(super) fn corrupt_frame() -> io::Error {
    io::Error::other("a frame is corrupt")
}

pub(super) fn read_reply(socket: &mut impl Read) -> io::Result<Reply> {
    let bytes = read_u32(socket)?;
    let kind = read_u32(socket)?;
    if bytes > FRAME_BYTES_MAX {
        return Err(io::Error::other("a frame is too long"));
    }
    let mut contents = vec![0; bytes as usize];
    socket.read_exact(&mut contents)?;
    Ok(match kind {
        RESPONSE => Reply::Answer(contents),
        REFUSED => Reply::Error(RunError::Invalid(reason(&contents))),
        WRONG_INPUT => Reply::Error(RunError::WrongInput(reason(&contents))),
        DECLINED_400 => Reply::Error(RunError::Declined(DeclinedStatus::BadRequest, reason(&contents))),
        DECLINED_422 => Reply::Error(RunError::Declined(DeclinedStatus::Unprocessable, reason(&contents))),
        TRACEBACK => Reply::Traceback(String::from_utf8_lossy(&contents).into_owned()),
        BLAME => Reply::Blame(match contents.as_slice() {
            b"request" => Blame::Request,
            b"resource" => Blame::Process(Evidence::ResourceGone),
            b"leak" => Blame::Process(Evidence::Leak),
            _ => return Err(corrupt_frame()),
        }),
        EXTRA_NAMES => Reply::ExtraNames(serde_json::from_slice(&contents)?),
        CALL => Reply::Call(CallFrame::read(contents.into()).ok_or_else(corrupt_frame)?),
        _ => Reply::Error(RunError::Failed(reason(&contents))),
    })
}

/// Parses an error, which is `DESCRIPTION` or `DESCRIPTION\0MESSAGE`. Only the message may contain request data.
fn reason(contents: &[u8]) -> Reason {
    let text = String::from_utf8_lossy(contents);
    match text.split_once('\0') {
        Some((description, message)) => Reason::quoting(description, message),
        None => text.into_owned().into(),
    }
}

fn read_u32(socket: &mut impl Read) -> io::Result<u32> {
    let mut number = [0; 4];
    socket.read_exact(&mut number)?;
    Ok(u32::from_le_bytes(number))
}

/// Reads the contents of a response. Returns `None` if they are corrupt.
pub(super) fn read_tensor_locations(mut contents: &[u8]) -> Option<Vec<TensorLocation>> {
    let mut tensors = Vec::new();
    while !contents.is_empty() {
        let offset = u64::from_le_bytes(take(&mut contents)?);
        let bytes = u64::from_le_bytes(take(&mut contents)?);
        let axes = u32::from_le_bytes(take(&mut contents)?);
        let shape = (0..axes).map(|_| take(&mut contents).map(i64::from_le_bytes)).collect::<Option<_>>()?;
        tensors.push(TensorLocation { offset, bytes, shape });
    }
    Some(tensors)
}

fn take<const N: usize>(contents: &mut &[u8]) -> Option<[u8; N]> {
    let remaining = *contents;
    let (taken, rest) = remaining.split_first_chunk()?;
    *contents = rest;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tensors_survive_the_wire_and_damaged_ones_are_none() {
        let tensors = [
            TensorLocation { offset: 0, bytes: 24, shape: vec![2, 3] },
            TensorLocation { offset: 64, bytes: 0, shape: vec![] },
        ];
        let frame = run_frame(&tensors, &RunExtras::default());
        assert_eq!(frame[..8], [56, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(read_tensor_locations(&frame[8..]).unwrap(), tensors);
        assert_eq!(read_tensor_locations(&frame[8..30]), None);
        assert_eq!(read_tensor_locations(&[0xff; 20]), None, "more axes than bytes");
    }

    #[test]
    fn a_reply_is_a_result_or_identifies_the_party_at_fault() {
        let reply = |kind: u8| read_reply(&mut &[2, 0, 0, 0, kind, 0, 0, 0, b'n', b'o'][..]).unwrap();
        assert_eq!(reply(2), Reply::Answer(b"no".to_vec()));
        assert_eq!(reply(3), Reply::Error(RunError::Invalid("no".into())));
        assert_eq!(reply(4), Reply::Error(RunError::Failed("no".into())));
        assert_eq!(reply(5), Reply::Error(RunError::WrongInput("no".into())));
        assert!(read_reply(&mut &[2, 0, 0, 0, 2][..]).is_err(), "it is cut off");
        assert!(read_reply(&mut &[0xff; 20][..]).is_err(), "it is too long");
    }
}
