//! Maps the names of logged values to their columns, and back. Delta tables forbid some characters and ignore case, so
//! two names can lead to one column. Each of them then gets a suffix with its own name in hexadecimal: `T` and `t`
//! become `T__54` and `t__74`.

use std::collections::{HashMap, HashSet};

use datafusion::arrow::datatypes::FieldRef;
use indexmap::{IndexMap, IndexSet};
use starling_rows::sink::delta::storable;
use starling_tensors::names::{NameIndex, are_same_name};

use super::requests::type_name;

/// Characters that are not allowed in column names of Delta tables.
const NOT_IN_NAMES: &[char] = &[' ', ',', ';', '{', '}', '(', ')', '\n', '\t', '='];

/// The column of a name that collides with no other.
pub(super) fn plain(name: &str) -> String {
    name.replace(NOT_IN_NAMES, "_")
}

/// The normalized name. Two names collide if it is the same for both.
pub fn folded(name: &str) -> String {
    plain(name).to_ascii_lowercase()
}

pub(super) fn suffixed(name: &str) -> String {
    let digits = name.bytes().flat_map(|byte| [byte >> 4, byte & 15]);
    let mut column = plain(name) + "__";
    column.extend(digits.filter_map(|digit| char::from_digit(digit.into(), 16)));
    column
}

/// The inverse of [`suffixed`]; `None` for any other column.
pub fn decode_suffixed(column: &str) -> Option<String> {
    let digits = column.rsplit_once("__")?.1;
    let byte = |start: usize| u8::from_str_radix(digits.get(start..start + 2)?, 16).ok();
    let bytes = (0..digits.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?;
    String::from_utf8(bytes).ok().filter(|name| !name.is_empty() && suffixed(name) == column)
}

/// Chooses the column of each name for a table that has these fields. Names collide once one request has had both.
/// Until then they count as spellings of one name, because two versions of a model may spell an input differently.
pub(super) fn assign<'a>(
    requests: impl Iterator<Item = impl Iterator<Item = &'a str>>,
    fields: &[FieldRef],
) -> HashMap<&'a str, String> {
    // Maps each folded name to (first spelling, index of the last request that had it, spelling in that request).
    let mut groups: IndexMap<String, (&str, usize, &str)> = IndexMap::new();
    let mut group_of: HashMap<&'a str, usize> = HashMap::new();
    let mut colliding = HashSet::new();
    for (request, names) in requests.enumerate() {
        for name in names {
            let group = *group_of.entry(name).or_insert_with(|| {
                let entry = groups.entry(folded(name));
                let group = entry.index();
                entry.or_insert((name, request, name));
                group
            });
            let (first, last_request, last_name) = groups[group];
            if last_request == request && last_name != name {
                colliding.insert(group);
            }
            groups[group] = (first, request, name);
        }
    }

    // A suffixed column in the table shows that its name has collided before.
    for name in fields.iter().filter_map(|field| decode_suffixed(field.name())) {
        colliding.extend(groups.get_index_of(&folded(&name)));
    }

    let column = |name: &str, group: usize| {
        if colliding.contains(&group) { suffixed(name) } else { plain(groups[group].0) }
    };
    group_of.into_iter().map(|(name, group)| (name, column(name, group))).collect()
}

/// The column that a query means by a name.
pub(super) fn for_name<'a>(fields: &'a [FieldRef], name: &str) -> Option<&'a FieldRef> {
    let find = |column: &str| fields.iter().find(|field| field.name() == column);
    find(name).or_else(|| find(&suffixed(name))).or_else(|| find(&plain(name)))
}

/// The columns that hold the values of a name, in all their types.
#[derive(Debug, Default)]
pub(super) struct ValueColumns<'a> {
    /// Columns whose spelling equals the name once both are [`folded`].
    pub own: Vec<&'a FieldRef>,
    /// Columns of other spellings. They count only in rows where all of `own` are NULL, so that two fields which a
    /// request has side by side stay distinct.
    pub respelled: Vec<&'a FieldRef>,
}

/// Finds the columns that store the values logged under `name`.
pub(super) fn value_columns<'a>(fields: &'a [FieldRef], name: &str) -> ValueColumns<'a> {
    // The name `T` also matches the column `t__74`, unless the table has its own suffixed column `T__54`.
    let suffixed_column = suffixed(name);

    let folded_name = folded(name);
    let mut found = ValueColumns::default();
    let has_suffixed_column = fields.iter().any(|field| *field.name() == suffixed_column);
    let first_letter = |name: &str| name.chars().find(|it| it.is_alphanumeric()).filter(char::is_ascii);
    let first = first_letter(name);
    for field in fields {
        // A cheap test first: names with different first letters cannot match.
        if first.zip(first_letter(field.name())).is_some_and(|(one, other)| !one.eq_ignore_ascii_case(&other))
        {
            continue;
        }

        for column in [field.name().as_str()].into_iter().chain(without_type_suffix(field, fields)) {
            let decoded_name = decode_suffixed(column);
            let logged = decoded_name.as_deref().unwrap_or(column);
            if column == name || are_same_name(logged, name) {
                let is_same_spelling = column == name || folded(logged) == folded_name;
                let belongs_to_other_name =
                    decoded_name.is_some() && has_suffixed_column && column != suffixed_column;
                if !is_same_spelling {
                    found.respelled.push(field);
                } else if !belongs_to_other_name {
                    found.own.push(field);
                }
                break;
            }
        }
    }

    found
}

/// Returns `customer` for the column `customer_text`. Such a column is added when strings are logged under a name
/// whose column already has another type.
pub(super) fn without_type_suffix<'a>(field: &'a FieldRef, fields: &[FieldRef]) -> Option<&'a str> {
    let mut name = field.name().as_str();
    // Return early for most names: a type suffix always begins with `_` and a letter.
    name.rsplit_once('_').filter(|(_, end)| end.starts_with(char::is_alphabetic))?;
    let suffix = format!("_{}", type_name(&storable(field.data_type())));
    loop {
        name = name.strip_suffix(&suffix)?;
        let is_base_column = |other: &FieldRef| {
            other.name().eq_ignore_ascii_case(name) && other.data_type() != field.data_type()
        };
        if fields.iter().any(is_base_column) {
            return Some(name);
        }
    }
}

/// Finds logged columns by the names of their values.
pub struct ColumnIndex<'a> {
    pub columns: Vec<&'a str>,
    names: NameIndex,
}

impl<'a> ColumnIndex<'a> {
    /// Leaves out the column `t` if there is also `t__74`, because a scan of the suffixed column reads both.
    pub fn new(columns: impl Iterator<Item = &'a str>) -> Self {
        let all: IndexSet<&'a str> = columns.collect();
        let columns: Vec<&'a str> =
            all.iter().copied().filter(|column| !all.contains(suffixed(column).as_str())).collect();
        let names: Vec<String> = columns
            .iter()
            .map(|column| decode_suffixed(column).unwrap_or_else(|| (*column).to_owned()))
            .collect();
        Self { columns, names: names.iter().map(String::as_str).collect() }
    }

    pub fn find(&self, name: &str) -> Option<&'a str> {
        // If several columns are spellings of the name, any will do, because a scan of one reads all of them.
        let is_spelling =
            |column: &&str| are_same_name(decode_suffixed(column).as_deref().unwrap_or(column), name);
        let found = self.names.find(name).map(|index| self.columns[index]);
        found.or_else(|| {
            self.columns.iter().copied().filter(|it| decode_suffixed(it).is_none()).find(is_spelling)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::datatypes::{DataType, Field};

    use super::*;

    #[test]
    fn only_names_that_meet_in_a_request_get_a_suffix_and_they_keep_it() {
        let requests = [["T", "Age", "a b"], ["t", "T", "age"]];
        let columns = assign(requests.into_iter().map(IntoIterator::into_iter), &[]);
        let found = ["T", "t", "age", "a b"].map(|name| columns[name].as_str());
        assert_eq!(found, ["T__54", "t__74", "Age", "a_b"]);
        let table = [Arc::new(Field::new("T__54", DataType::Utf8, true))];
        assert_eq!(assign(std::iter::once(std::iter::once("t")), &table)["t"], "t__74");
        assert_eq!(decode_suffixed(&suffixed("größe = ")).as_deref(), Some("größe = "));
        assert_eq!(["lag__12", "__", "a__é1"].map(decode_suffixed), [None, None, None]);
    }

    #[test]
    fn a_name_is_held_by_all_its_spellings_and_types_and_by_no_other_field() {
        use DataType::{Int64, Utf8};
        let columns = [
            ("customerId", Int64),
            ("customerId_text", Utf8),
            ("customer_id", Utf8),
            ("review", Utf8),
            ("review_text", Utf8),
            ("T", Int64),
            ("T__54", Int64),
            ("t__74", Int64),
        ];
        let fields = columns.map(|(name, data_type)| Arc::new(Field::new(name, data_type, true)));
        let held = |name: &str| {
            let ValueColumns { own, respelled } = value_columns(&fields, name);
            [own, respelled]
                .map(|all| Vec::from_iter(all.iter().map(|field| field.name().as_str())).join(" "))
        };
        assert_eq!(held("Customer ID"), ["customer_id", "customerId customerId_text"]);
        assert_eq!(held("customerid"), ["customerId customerId_text", "customer_id"]);
        assert_eq!(held("customerId_text"), ["customerId_text", ""]);
        assert_eq!(held("review"), ["review", ""]);
        assert_eq!(held("T"), ["T T__54", ""]);
    }
}
