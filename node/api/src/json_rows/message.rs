//! Reads a Kafka message as a request of one row. The result depends only on the message, the schema and the
//! stream's options. The schema covers several versions, and lists the fields of its main version first.
//!
//! The main version is normally the one with the most traffic. A target is a field or a matrix of the schema, and a
//! source is a field of the message. `NameIndex` finds a name regardless of case and punctuation.

use std::collections::{BTreeMap, HashMap};

use starling_domain::models::DataType;
use starling_proto::inference::ModelInferRequest;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_strings::list_first;
use starling_tensors::json_column::JsonColumn;
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::names::NameIndex;

use super::sent_field::located;
use super::table::{JsonTable, name_in, type_in};
use super::{Dialect, lenient, originals, shortened};

/// Maximum number of names that an error lists.
const LISTED_MAX: usize = 40;

/// Says which fields of a message feed which inputs, and which are copied to the output. Messages with the same field
/// names in the same order share a layout.
#[derive(Debug)]
pub struct MessageLayout {
    /// In the order of the schema.
    pub feeds: Vec<Feed>,
    /// Indexes of the fields that are copied to the output, in the order of their names.
    pub kept: Vec<usize>,
}

/// The fields of a message that make one tensor.
#[derive(Debug)]
pub struct Feed {
    /// An index into the schema's fields, or `fields.len() + i` for its matrix `i` (an input with named columns).
    target: usize,
    /// Indexes of the message's fields. There are several only if a `--map` lists several fields.
    pub sources: Vec<usize>,
}

impl Feed {
    pub fn name<'s>(&self, schema: &'s RequestSchema) -> &'s str {
        name_in(schema, self.target)
    }

    /// `None` for a pass-through field or a lookup key that no version takes.
    pub fn input_type<'s>(&self, schema: &'s RequestSchema) -> Option<(DataType, &'s [i64])> {
        type_in(schema, self.target)
    }
}

/// Whether the target is a matrix, a field of the main version or of an upstream model, or a lookup key. An invalid value for such a target
/// fails the message, while one for another target is left out.
fn is_needed(schema: &RequestSchema, target: usize) -> bool {
    schema.fields.get(target).is_none_or(|field| {
        target < schema.main.field_count || field.is_lookup_key || (field.is_for_upstream && field.is_used)
    })
}

/// False for a field that must come from a feature store lookup.
fn may_be_sent(field: &RequestField) -> bool {
    field.looked_up.as_ref().is_none_or(|source| source.is_overridable)
}

/// The field names that the model can read from a message.
pub fn names_in_messages(schema: &RequestSchema) -> impl Iterator<Item = &str> {
    targets(schema).map(|target| name_in(schema, target))
}

/// Lists the possible values of `Feed::target`. If several matrices have the same name, only the first is included.
fn targets(schema: &RequestSchema) -> impl Iterator<Item = usize> {
    let fields = &schema.fields;
    let matrices = &schema.matrices;
    let is_first_of_its_name =
        |at: &usize| matrices[..*at].iter().all(|other| other.input.name != matrices[*at].input.name);
    let sent = (0..fields.len()).filter(|at| may_be_sent(&fields[*at]));
    sent.chain((0..matrices.len()).filter(is_first_of_its_name).map(|at| fields.len() + at))
}

impl MessageLayout {
    /// Each entry of `maps` has message fields and the input that they feed. `keep` names the fields to copy to the
    /// output, and `None` copies all. If the message repeats a name, the last occurrence is used.
    pub fn new(
        names: &[&str],
        schema: &RequestSchema,
        maps: &[(Vec<String>, String)],
        keep: Option<&[String]>,
    ) -> Result<Self, String> {
        let by_name: BTreeMap<&str, usize> = names.iter().copied().zip(0..).collect();
        let index = NameIndex::from_iter(by_name.keys().copied());
        let indexes = Vec::from_iter(by_name.values().copied());
        let find = |name: &String| index.find(name).map(|at| indexes[at]);
        let mut feeds = match_by_name(&by_name, schema);
        let mut mapped_targets = Vec::new();
        for (fields, input) in maps {
            let target = NameIndex::from_iter(names_in_messages(schema)).find(input);
            let target = target.and_then(|at| targets(schema).nth(at)).ok_or_else(|| {
                format!(
                    "--map: the model has no input '{input}'; it has {}",
                    listed(names_in_messages(schema))
                )
            })?;

            let may_be_absent = |field: &RequestField| {
                field.looked_up.is_some()
                    || target >= schema.main.field_count && field.presence != Presence::Required
            };
            match fields.iter().map(|field| find(field).ok_or(field)).collect() {
                Ok(sources) => feeds.insert(target, sources),
                Err(_) if schema.fields.get(target).is_some_and(may_be_absent) => feeds.remove(&target),
                Err(field) => {
                    return Err(format!(
                        "--map: there is no field '{field}'; there are {}",
                        listed(by_name.keys().copied())
                    ));
                }
            };

            mapped_targets.push(target);
        }

        let covered_columns = choose_matrix_or_columns(&mut feeds, schema, &mapped_targets);
        let is_missing = |(at, field): &(usize, &RequestField)| {
            field.presence == Presence::Required && !feeds.contains_key(at) && !covered_columns.contains(at)
        };
        let missing: Vec<&str> =
            schema.fields.iter().enumerate().filter(is_missing).map(|(_, it)| &*it.name).collect();
        if let Some(first) = missing.first() {
            return Err(format!(
                "no fields of the message match these inputs of the model: {}. There are {}. --map \
                 COLUMN={first} maps a field to an input (`map:` in a job)",
                listed(missing.iter().copied()),
                listed(by_name.keys().copied())
            ));
        }

        let indexes_to_keep = keep.map(|keep| Vec::from_iter(keep.iter().filter_map(find)));
        let kept = indexes
            .iter()
            .copied()
            .filter(|at| indexes_to_keep.as_ref().is_none_or(|keep| keep.contains(at)));
        let feeds = feeds.into_iter().map(|(target, sources)| Feed { target, sources });
        Ok(Self { feeds: feeds.collect(), kept: kept.collect() })
    }
}

/// Matches names as in a request, and returns the `sources` of each `target` (see [`Feed`]). If several names match
/// one target, the closest spelling is used.
fn match_by_name(by_name: &BTreeMap<&str, usize>, schema: &RequestSchema) -> BTreeMap<usize, Vec<usize>> {
    let matrices = Vec::from_iter(targets(schema).filter(|target| *target >= schema.fields.len()));
    let matrix_names = NameIndex::from_iter(matrices.iter().map(|target| name_in(schema, *target)));
    let mut candidates = HashMap::<usize, Vec<&str>>::new();
    for name in by_name.keys() {
        // An exact spelling wins over a similar one, and among similar ones a field wins over a matrix. A name may feed
        // two fields: the one that it spells exactly, and the main version's spelling of that field.
        let matrix = matrix_names.find(name).map(|at| matrices[at]);
        let is_exact_matrix_name = matrix.is_some_and(|matrix| name_in(schema, matrix) == *name);
        let exact = schema.position(name);
        let field = if exact.is_some() || !is_exact_matrix_name { schema.resolve_name(name) } else { None };
        let matrix = if is_exact_matrix_name || field.is_none() { matrix } else { None };
        let fields = field.into_iter().chain(if exact == field { None } else { exact });
        for target in fields.filter(|at| may_be_sent(&schema.fields[*at])).chain(matrix) {
            candidates.entry(target).or_default().push(name);
        }
    }

    let nearest = |(target, names): (usize, Vec<&str>)| {
        let at = match names.len() {
            1 => 0,
            _ => NameIndex::from_iter(names.iter().copied()).find(name_in(schema, target))?,
        };
        Some((target, vec![by_name[names[at]]]))
    };
    let mut feeds: BTreeMap<usize, Vec<usize>> = candidates.into_iter().filter_map(nearest).collect();

    // Example: the main version takes `user_id`, and another version `userId`. If one field of the message feeds both,
    // only the feed for `user_id` is kept. If the message has both spellings, each keeps its own feed.
    for (index, field) in schema.fields.iter().enumerate().skip(schema.main.field_count) {
        let matching = schema.resolve_name(&field.name).filter(|matching| *matching != index);
        if matching.is_some_and(|matching| feeds.get(&matching) == feeds.get(&index)) {
            feeds.remove(&index);
        }
    }

    feeds
}

/// Keeps in `feeds` either a matrix or its separate columns. The columns win if the message has all those that the main
/// version needs, unless `--map` names the matrix. Returns the column fields of the matrices that remain.
fn choose_matrix_or_columns(
    feeds: &mut BTreeMap<usize, Vec<usize>>,
    schema: &RequestSchema,
    mapped_targets: &[usize],
) -> Vec<usize> {
    let mut covered_columns = Vec::new();
    for (target, matrix) in (schema.fields.len()..).zip(&schema.matrices) {
        if !feeds.contains_key(&target) {
            continue;
        }
        let same_name_field = schema.position(&matrix.input.name);
        let columns = Vec::from_iter(matrix.columns.iter().filter_map(|name| schema.position(name)));
        let is_missing = |at: &usize| {
            *at < schema.main.field_count
                && schema.fields[*at].presence != Presence::Optional
                && !feeds.contains_key(at)
        };
        let is_main_matrix = schema.main.matrix.as_ref().is_some_and(|own| own.name == matrix.input.name);
        let has_no_columns =
            (is_main_matrix || same_name_field.is_none()) && !columns.iter().any(|at| feeds.contains_key(at));
        if mapped_targets.contains(&target) || has_no_columns || columns.iter().any(is_missing) {
            columns.iter().chain(&same_name_field).for_each(|at| drop(feeds.remove(at)));
            covered_columns.extend(columns);
        } else {
            feeds.remove(&target);
        }
    }
    covered_columns
}

fn listed<'a>(names: impl Iterator<Item = &'a str>) -> String {
    list_first(names.map(shortened), LISTED_MAX)
}

/// Reads the `values` of a message's fields. The model and the version of the request are left empty.
pub fn read_message(
    values: &[Json<'_>],
    layout: &MessageLayout,
    schema: &RequestSchema,
) -> Result<ModelInferRequest, String> {
    let join_as_list = |feed: &Feed| match feed.sources.iter().map(|at| values[*at]) {
        one if one.len() == 1 => Ok(None),
        several if several.clone().any(|value| value.kind() == JsonKind::List) => {
            Err(located(None, feed.name(schema), "is mapped from several fields, and one of them is a list"))
        }
        several => Ok(Some(format!("[{}]", Vec::from_iter(several.map(Json::text)).join(",")))),
    };
    let lists = layout.feeds.iter().map(join_as_list).collect::<Result<Vec<_>, _>>()?;

    let feed_values =
        layout.feeds.iter().zip(&lists).map(|(feed, list)| parsed(list).unwrap_or(values[feed.sources[0]]));

    let read = |values: &mut dyn Iterator<Item = Json<'_>>, may_leave_out: bool| {
        let mut table = JsonTable::new(schema, Dialect::Message);
        let mut request = ModelInferRequest::default();
        let fields = layout.feeds.iter().zip(values);
        table.add_message(
            fields.map(|(it, value)| (it.target, value, may_leave_out && !is_needed(schema, it.target))),
        )?;
        table.finish(&mut request).map(|_| request)
    };

    let has_read_all = |request: &ModelInferRequest| !originals::has_unread(request);
    if let Some(request) = read(&mut feed_values.clone(), false).ok().filter(has_read_all) {
        return Ok(request);
    }

    // The strict attempt has failed. The second one rewrites values by the more lenient rules of batch jobs.
    let rewrite = |(feed, value): (&Feed, Json<'_>)| {
        let (data_type, shape) = feed.input_type(schema)?;
        let fits = |value: Json<'_>| JsonColumn::new(data_type, shape, false).push_row(value).is_ok();
        let text = if fits(value) { None } else { lenient::rewritten(value, data_type, shape) };
        // If both fail, the error is about the value that was sent.
        if parsed(&text).is_some_and(fits) { text } else { None }
    };
    let rewritten = Vec::from_iter(layout.feeds.iter().zip(feed_values.clone()).map(rewrite));

    let request =
        read(&mut feed_values.zip(&rewritten).map(|(value, text)| parsed(text).unwrap_or(value)), true);
    request.map_err(|reason| reason.strip_prefix("row 1, ").map_or_else(|| reason.clone(), str::to_owned))
}

#[expect(clippy::ref_option, reason = "it borrows from the list of texts")]
fn parsed(text: &Option<String>) -> Option<Json<'_>> {
    Json::parse(text.as_ref()?.as_bytes()).ok()
}
