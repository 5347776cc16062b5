//! The storage format of responses to commands. The state keeps them for retries, and they travel back to the
//! sender of the command.

use super::numbers::{Numbered, PartReader};
use super::{CodecError, Stored, stored};
use crate::Outcome;

const OUTCOME: u16 = 0x0501;

impl Numbered for Outcome {
    fn known() -> Vec<(u16, u16)> {
        vec![(OUTCOME, 1)]
    }

    fn store(&self) -> Stored {
        stored(OUTCOME, 1, self)
    }

    fn restore(reader: &mut PartReader<'_>) -> Result<Option<Self>, CodecError> {
        if (reader.number, reader.version) == (OUTCOME, 1) { reader.next().map(Some) } else { Ok(None) }
    }
}
