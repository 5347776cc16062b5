//! Errors and warnings about the types of an output. The stored description names columns only if the user has
//! listed them (`are_named`), because in a file without a header the names may be data.

use datafusion::arrow::datatypes::DataType;
use starling_reason::Reason;
use starling_strings::list_first;

use crate::database::ExportLosses;
use crate::typing::shortened;

/// The warnings are stored with the run, whose size is limited.
const NAMES_MAX: usize = 3;
const REMEDIES: &str =
    "change the column's type, leave it out with `keep`, or score this date first into an empty destination";

/// `text` builds the message around a phrase such as `columns 'a', 'b'`.
fn about(columns: &[&String], are_named: bool, text: impl Fn(&str) -> String) -> Reason {
    let names = list_first(columns.iter().map(|it| format!("'{}'", shortened(it))), NAMES_MAX);
    let plural = if columns.len() == 1 { "" } else { "s" };
    let message = text(&format!("column{plural} {names}"));
    if are_named {
        return message.into();
    }
    Reason::quoting(text(if columns.len() == 1 { "a column" } else { "some columns" }), message)
}

fn warning(columns: &[&String], are_named: bool, text: impl Fn(&str) -> String) -> Option<Reason> {
    (!columns.is_empty()).then(|| about(columns, are_named, text))
}

pub(super) fn too_narrow(column: &String, is_named: bool, to: &DataType) -> Reason {
    let cast = if to.is_floating() { "cast a NUMERIC such as avg(x) to float8 in the query, " } else { "" };
    // The fields of an object may be named by the data.
    let to = if to.is_nested() { "type".to_owned() } else { to.to_string() };
    about(&[column], is_named, |it| {
        format!("{it} has a value that the destination's {to} cannot hold; {cast}{REMEDIES}")
    })
}

pub(super) fn too_precise(column: &String, is_named: bool) -> Reason {
    about(&[column], is_named, |it| {
        format!(
            "{it} has a value with digits that the destination cannot hold; round it in the input, {REMEDIES}"
        )
    })
}

pub(super) fn displaced(output: &str) -> String {
    format!(
        "the input and the model both have '{output}', but the destination has one such column, whose readers would mix inputs with predictions; leave the input's column out with `keep`, or write elsewhere"
    )
}

pub(super) fn changed(columns: &[&String], are_named: bool) -> Option<Reason> {
    warning(columns, are_named, |it| {
        format!(
            "the output has another type than earlier files in {it}, so readers of all folders may fail or misread it; {REMEDIES}"
        )
    })
}

pub(super) fn added(columns: &[&String], are_named: bool) -> Option<Reason> {
    warning(columns, are_named, |it| {
        format!("earlier files lack {it} of the output, so readers of all folders must merge their schemas")
    })
}

pub(super) fn disputed(columns: &[&String], are_named: bool) -> Option<Reason> {
    warning(columns, are_named, |it| {
        format!(
            "the earlier folders disagree on the type of {it}, so readers of all folders may fail or misread them"
        )
    })
}

/// Fails if a column that is written has lost its dimensions.
pub(super) fn export_losses(
    losses: &ExportLosses,
    is_written: impl Fn(&&String) -> bool,
    are_named: bool,
) -> Result<Vec<Reason>, Reason> {
    let flattened = warning(&Vec::from_iter(losses.flattened.iter().filter(&is_written)), are_named, |it| {
        format!(
            "the output would lose the dimensions of {it}, because an array is read as one list; select it with ::text in a query, or leave it out with `keep`"
        )
    });
    let raw = warning(&Vec::from_iter(losses.raw.iter().filter(&is_written)), are_named, |it| {
        format!(
            "the output may have wrong nulls or raw bytes in {it}, because the driver cannot decode the type; cast it to text in the query"
        )
    });
    let cents = "the types of this statement's integers are unknown, so MONEY would be read in cents; use version 1.13 of the driver, or cast it to float8";
    flattened
        .map_or_else(|| Ok(raw.into_iter().chain(losses.may_have_cents.then(|| cents.into())).collect()), Err)
}

pub(super) fn text_as_bytes(columns: &[&String], are_named: bool) -> Option<Reason> {
    warning(columns, are_named, |it| {
        format!(
            "the destination has bytes for {it}, so it gets the bytes of the text, unlike the rows of earlier releases; change its type to text"
        )
    })
}

pub(super) fn left_out(columns: &[&String]) -> Option<Reason> {
    warning(columns, false, |it| {
        format!(
            "the output leaves out {it} of the input, which the table does not have; extend the table, or choose the columns with `keep`"
        )
    })
}
