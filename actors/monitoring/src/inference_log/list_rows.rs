//! Gives each candidate of a ranked request its row in the inference log. Ranks and ids come from the served list, so
//! they never depend on the tensors.
//!
//! A ranked request scores many candidate items. `ServedList::order` has their row numbers, best first. A tensor has
//! an item axis if its first axis runs over the candidates. An omission records why a field could not be logged.

use std::collections::HashSet;

use starling_domain::models::TensorSpec;
use starling_proto::record::omission::Reason;
use starling_proto::record::{Omission, Prediction, Tensor};
use starling_serving::inference_log::CaptureRules;
use starling_serving::request_schema::ranking::ServedList;
use starling_serving::routing::routing_table::RoutedVersion;
use starling_tensors::element_count;
use starling_tensors::ranks::ItemId;

use super::entry::Redactor;
use super::resolved_rules::depth;

/// Tensors that apply to the entire request are copied for each candidate. This limits the total size of the copies.
pub(super) const REPEATED_BYTES_MAX: usize = 16 << 20;

/// Adds the ranks, and the ids of the returned items. Click feedback is joined to its row by the item key, a hash of
/// the id. If an id occurs several times, only its best-ranked row gets the key, so that a click labels one row.
pub(super) fn add_items(
    logged: &mut Prediction,
    list: &ServedList,
    id_field: &str,
    rules: &CaptureRules,
    redactor: &Redactor<'_>,
) {
    logged.ranks = vec![0; list.order.len()];
    logged.item_keys = vec![String::new(); list.order.len()];
    for (row, rank) in list.order.iter().zip(1..) {
        logged.ranks[*row] = rank;
    }
    let is_dropped = redactor.rules.dropped.has(id_field);
    let is_hashed = redactor.rules.hashed.has(id_field);
    let mut seen = HashSet::new();
    for (row, id) in list.order.iter().zip(&list.ids) {
        let Some(text) = id.text() else { continue };
        let key = redactor.hasher.item_key(rules, id_field, text);
        let formatted =
            if is_hashed { Some(redactor.hasher.hash(text)) } else { String::from_utf8(text.to_vec()).ok() };
        if !is_dropped {
            logged.items.extend(formatted.map(|formatted| (*row as u32, formatted)));
        }
        if seen.insert(text) {
            logged.item_keys[*row] = key;
        }
    }
    // An id counts as rounded if it was sent as a float that is too large to be exact.
    if list.ids.contains(&ItemId::Rounded) {
        logged.omissions.push(omission(id_field, Reason::RoundedId));
    }
}

/// Gives every tensor one row for each candidate. Tensors that apply to the entire request are repeated.
pub(super) fn broadcast_rows(logged: &mut Prediction, list: &ServedList, version: &RoutedVersion) {
    let signature = &version.version.signature;
    let rows = list.order.len() as u64;
    fn find_shape<'a>(specs: &'a [TensorSpec], name: &str) -> Option<&'a [i64]> {
        specs.iter().find(|spec| spec.name == name).map(|spec| &spec.shape[..])
    }
    let input_shape =
        |name: &str| find_shape(&signature.inputs, name).or_else(|| Some(version.schema.input_type(name)?.1));
    let mut remaining = REPEATED_BYTES_MAX;
    let omissions = &mut logged.omissions;

    // Returns false, and records the omission, if the tensor cannot get a row for each candidate.
    let mut fit_to_rows = |tensor: &mut Tensor, declared: Option<&[i64]>| {
        let Some(declared) = declared else { return true };
        if tensor.shape.is_empty() {
            return true;
        }
        let has_item_axis = list.item_axis.is_in(declared);
        tensor.depth = depth(declared, has_item_axis);
        let outcome = if has_item_axis {
            if tensor.shape[0] == rows { Ok(()) } else { Err(Reason::OtherLength) }
        } else {
            repeat(tensor, declared, rows as usize, &mut remaining)
        };
        let Err(reason) = outcome else { return true };
        omissions.push(omission(&tensor.name, reason));
        false
    };

    // A shortcut for tensors that already fit. It saves a shape lookup for each of a tabular model's many inputs.
    let has_rows = |tensor: &Tensor| signature.batchable && tensor.shape.first() == Some(&rows);
    logged.inputs.retain_mut(|it| has_rows(it) || fit_to_rows(it, input_shape(&it.name)));
    logged.outputs.retain_mut(|it| has_rows(it) || fit_to_rows(it, find_shape(&signature.outputs, &it.name)));

    // `kept` has request fields that are logged next to the inputs. Drop a vector among them if it is also an input
    // without an item axis, because its elements then do not correspond to the candidates.
    logged
        .kept
        .retain(|it| it.shape.is_empty() || input_shape(&it.name).is_none_or(|it| list.item_axis.is_in(it)));
}

/// Repeats a tensor `rows` times along its first axis, and subtracts the size from the `remaining` bytes.
fn repeat(tensor: &mut Tensor, declared: &[i64], rows: usize, remaining: &mut usize) -> Result<(), Reason> {
    // A leading axis of length 1 is replaced by the row axis. `lengths` has an entry for each variable-length list.
    let skipped_axes = usize::from(declared.first() == Some(&1) || tensor.lengths.len() == 1);
    let is_not_single_row = tensor.lengths.len() > 1 || (skipped_axes == 1 && tensor.shape[0] != 1);
    if is_not_single_row {
        return Err(Reason::OtherLength);
    }
    let bytes = tensor.raw.len() + size_of_val(&tensor.missing[..]);
    *remaining = remaining.checked_sub(bytes.saturating_mul(rows)).ok_or(Reason::TooLarge)?;
    let elements = match tensor.lengths[..] {
        [length] => length.max(0).cast_unsigned(),
        _ => {
            element_count(&Vec::from_iter(tensor.shape.iter().map(|it| it.cast_signed()))).unwrap_or(0) as u64
        }
    };
    // With 3 elements in each row, the missing position 1 becomes 1, 4, 7 and so on.
    let missing = (0..rows as u64).flat_map(|row| tensor.missing.iter().map(move |it| row * elements + it));
    tensor.missing = missing.collect();
    tensor.shape = [&[rows as u64], &tensor.shape[skipped_axes..]].concat();
    tensor.raw = tensor.raw.repeat(rows).into();
    tensor.lengths = tensor.lengths.repeat(rows);
    Ok(())
}

fn omission(field: &str, reason: Reason) -> Omission {
    Omission { field: field.to_owned(), reason: reason.into() }
}
