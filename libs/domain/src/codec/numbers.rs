//! Maps type numbers to enum variants, and defines the order in which each variant's fields are stored.

use super::{CodecError, Decode, Encode, Stored, freeze, refuse_leftover, thaw_part_of_state, thaw_prefix};

/// A type whose values have type numbers.
pub(super) trait Numbered: Sized {
    /// Every (number, version) that can be read.
    fn known() -> Vec<(u16, u16)>;

    /// Writes the oldest version that can hold the entire value, so that members that do not know newer
    /// versions can still read it.
    fn store(&self) -> Stored;

    /// Reads all versions. `None` if the number and version belong to another type.
    fn restore(reader: &mut PartReader<'_>) -> Result<Option<Self>, CodecError>;
}

/// A stored value that is read part by part.
pub(super) struct PartReader<'a> {
    /// Command, event, response or state.
    pub(super) what: &'static str,
    pub(super) number: u16,
    pub(super) version: u16,
    /// The parts that have not been read yet.
    pub(super) payload: &'a [u8],
}

impl PartReader<'_> {
    pub(super) fn next<T: Decode<()>>(&mut self) -> Result<T, CodecError> {
        let (part, used) = thaw_prefix(self.what, self.payload)?;
        self.payload = self.payload.get(used..).unwrap_or_default();
        Ok(part)
    }

    /// Like [`PartReader::next`], but without the size limit of messages, since a part of the state may be larger.
    pub(super) fn next_of_state<T: Decode<()>>(&mut self) -> Result<T, CodecError> {
        let (part, used) = thaw_part_of_state(self.payload)?;
        self.payload = self.payload.get(used..).unwrap_or_default();
        Ok(part)
    }

    /// Reads a part that was added in schema version `version`. `None` if the stored value is older than that.
    pub(super) fn part_since<T: Decode<()>>(&mut self, version: u16) -> Result<Option<T>, CodecError> {
        if self.version < version { Ok(None) } else { self.next().map(Some) }
    }

    /// Reads the entire value, which must take up all bytes.
    pub(super) fn restore<T: Numbered>(mut self) -> Result<T, CodecError> {
        let Self { what, number, version, .. } = self;
        let Some(value) = T::restore(&mut self)? else {
            let is_known = T::known().iter().any(|(known, _)| *known == number);
            return Err(if is_known {
                CodecError::UnknownVersion { what, number, version }
            } else {
                CodecError::UnknownType { what, number }
            });
        };
        refuse_leftover(what, self.payload.len())?;
        Ok(value)
    }
}

/// A type that gained fields after it was first stored. Its own encoding omits them. Each later version of
/// the enclosing type appends a part after all parts of the previous version.
pub(super) trait Extended: Sized {
    /// The part that version 2 adds.
    type More: Encode + Decode<()>;

    /// Newest schema version of the enclosing type.
    const NEWEST: u16 = 2;

    /// `None` if version 1 can hold the entire value.
    fn more(&self) -> Option<Self::More>;

    /// Sets the fields that version 1 does not have. `None` means their defaults.
    fn with_additions(self, more: Option<Self::More>) -> Self;

    /// Returns the parts of version 2 and later, up to the oldest version that can hold the entire value.
    fn parts(&self) -> Vec<Vec<u8>> {
        self.more().iter().map(freeze).collect()
    }

    /// Reads the parts of version 2 and later.
    fn with_parts(self, reader: &mut PartReader<'_>) -> Result<Self, CodecError> {
        Ok(self.with_additions(reader.part_since(2)?))
    }
}

/// Implements [`Numbered`] for an enum, whose variants are of three kinds:
///
/// - `Model(ModelCommand)` has the numbers of the inner enum.
/// - `0x0302 MarkReady { model, ordinal }` has a number, and is stored as these fields, in this order. With
///   `adds step: StepHeader` it has later versions, because the type of `step` implements [`Extended`].
/// - The remaining variants have hand-written match arms in `store` and `restore`. `others` lists their
///   (number, version) pairs.
macro_rules! numbered {
    (
        $live:ident {
            $( $outer:ident($inner:ident), )*
            $( $number:literal $variant:ident { $($field:ident),* } $(adds $extended:ident: $type:ty)?, )*
        }
        $( others [$($other:expr),*] store { $($store:tt)* } restore($reader:ident) { $($restore:tt)* } )?
    ) => {
        impl $crate::codec::numbers::Numbered for $live {
            fn known() -> Vec<(u16, u16)> {
                let own = [$( ($number, 1), )* $( $($other),* )?];
                let newest: [(u16, u16); _] =
                    [$( $( ($number, <$type as $crate::codec::numbers::Extended>::NEWEST), )? )*];
                let later = newest
                    .into_iter()
                    .flat_map(|(number, newest)| (2..=newest).map(move |version| (number, version)));
                let inner: [Vec<(u16, u16)>; _] = [$( $inner::known() ),*];
                own.into_iter().chain(later).chain(inner.into_iter().flatten()).collect()
            }

            fn store(&self) -> $crate::codec::Stored {
                match self {
                    $( Self::$outer(inner) => inner.store(), )*
                    $( Self::$variant { $($field),* } => {
                        $crate::codec::stored($number, 1, &($($field,)*))
                            $( .followed_by($crate::codec::numbers::Extended::parts($extended)) )?
                    } )*
                    $( $($store)* )?
                }
            }

            fn restore(
                reader: &mut $crate::codec::numbers::PartReader<'_>,
            ) -> Result<Option<Self>, $crate::codec::CodecError> {
                $( if let Some(inner) = $inner::restore(reader)? {
                    return Ok(Some(Self::$outer(inner)));
                } )*
                let number_and_version = (reader.number, reader.version);
                // Macro hygiene hides `reader` from the hand-written arms, so it is bound to the caller's name.
                $( let $reader = &mut *reader; )?
                Ok(match number_and_version {
                    $( ($number, 1 $( ..=<$type as $crate::codec::numbers::Extended>::NEWEST )?) => {
                        let ($($field,)*) = reader.next()?;
                        $( let $extended = $crate::codec::numbers::Extended::with_parts($extended, reader)?; )?
                        Some(Self::$variant { $($field),* })
                    } )*
                    $( $($restore)* )?
                    _ => None,
                })
            }
        }
    };
}
pub(super) use numbered;
