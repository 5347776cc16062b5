//! The conversions that each entry point allows. Tables keep Arrow's vectorised conversion in `rows`, and
//! `tests/interop/test_value_rules.py` compares them all.

/// Every entry point accepts a value of the input's own kind, and an integer for a float.
#[derive(Debug, Clone, Copy)]
pub struct Coercion {
    /// Whether `true` and 1 stand for each other, as do `false` and 0.
    pub(crate) booleans_are_numbers: bool,
    /// Whether `41.0` is an integer. pandas writes the integers of a column with gaps in this way.
    pub(crate) whole_floats: bool,
    /// Whether a fraction turns a tensor of integers into one of FP64.
    pub(crate) keeps_fractions: bool,
    /// Whether a number is rounded to FP32 before it is rounded to FP16 or BF16.
    pub(crate) rounds_twice: bool,
    pub(crate) strings: Strings,
    pub(crate) nulls: Nulls,
    pub(crate) overflow: Overflow,
}

/// The strings that stand for a number or a boolean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Strings {
    None,
    /// `"NaN"`, `"Infinity"` and `"-Infinity"`, for floats.
    Names,
    /// Any number, and the booleans of JSON and of Python.
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nulls {
    Refused,
    /// NaN among floats, and refused elsewhere.
    Nan,
    /// NaN among floats, and a missing string among strings. Integers and booleans become FP64 to hold the NaN.
    Widen,
    /// A zero or an empty string, whose position is recorded.
    Recorded,
}

/// The treatment of a number that is too large for a type of floats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overflow {
    Refused,
    /// An infinity is refused too.
    RefusedWithInfinity,
    Infinite,
}

/// No conversion. A stream tries this first, and reads other messages as a table.
pub const NONE: Coercion = Coercion {
    booleans_are_numbers: false,
    whole_floats: false,
    keeps_fractions: false,
    rounds_twice: false,
    strings: Strings::None,
    nulls: Nulls::Refused,
    overflow: Overflow::Refused,
};

pub const PROTOCOL_JSON: Coercion =
    Coercion { whole_floats: true, strings: Strings::Names, nulls: Nulls::Widen, ..NONE };

pub const PLAIN_JSON: Coercion = Coercion { keeps_fractions: true, rounds_twice: true, ..PROTOCOL_JSON };

/// Pass-through fields and lookup keys, whose type is chosen to fit their values.
pub const UNTYPED_JSON: Coercion =
    Coercion { strings: Strings::All, nulls: Nulls::Recorded, overflow: Overflow::Infinite, ..NONE };

/// FP16 and BF16 in a request file or in the web UI, which are read as FP32 first.
pub const TYPED_HALVES: Coercion = Coercion { rounds_twice: true, overflow: Overflow::Infinite, ..NONE };

pub const GOLDEN_SAMPLE: Coercion =
    Coercion { strings: Strings::Names, nulls: Nulls::Nan, overflow: Overflow::Infinite, ..NONE };

/// A tensor of one type of numbers, for an input of another.
pub const OTHER_NUMBERS: Coercion = Coercion { booleans_are_numbers: true, whole_floats: true, ..NONE };

/// Feature stores, whose values are text.
pub const LOOKUP: Coercion = Coercion {
    strings: Strings::All,
    nulls: Nulls::Nan,
    overflow: Overflow::RefusedWithInfinity,
    ..OTHER_NUMBERS
};
