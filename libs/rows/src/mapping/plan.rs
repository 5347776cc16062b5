//! Decides which columns feed which inputs, and which are copied to the output. Does no I/O.

use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};

use datafusion::arrow::datatypes::{DataType, FieldRef};
use starling_reason::Reason;
use starling_strings::list_first;
use starling_tensors::missing::{SENT_INPUT, Substitute};
use starling_tensors::names::NameIndex;

use super::ColumnGuess;
use crate::RowsError;
use crate::column::{ColumnTraits, holds_images, is_only_declared};
use crate::model::{ColumnSpec, Element};
use crate::source::ambiguous_number_error;

/// Maximum number of names that a message lists.
const NAMES_DISPLAYED: usize = 40;
/// Maximum number of names that are searched for an exact match without an index.
const SEARCHED_MAX: usize = 64;

/// The flag that names the columns to copy.
pub const KEEP: &str = "--keep";

#[derive(Debug, Clone, Default)]
pub struct MapOptions {
    /// Columns, in their order, and the input they feed.
    pub maps: Vec<(Vec<String>, String)>,
    /// Columns that are copied to the output; `None` for all.
    pub keep: Option<Vec<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InputColumns {
    /// One column, with a value or a list in each row.
    Column(String),
    /// Several columns, side by side in each row.
    Columns(Vec<String>),
    /// No column, because the model has a default, or takes records that may leave the key out.
    Default,
}

/// The assignment of columns to inputs and to the output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    /// The feed of each input, in the order of the inputs.
    pub feeds: Vec<InputColumns>,
    /// Columns that are copied to the output.
    pub kept: Vec<String>,
    /// Whether the output is to have all columns of the input, because the user has named none.
    pub keeps_all: bool,
}

impl Mapping {
    /// Describes which columns feed each input.
    pub fn describe(&self, inputs: &[ColumnSpec]) -> String {
        let describe_feed = |(input, feed): (&ColumnSpec, &InputColumns)| match feed {
            InputColumns::Default if !input.optional => format!("{} from no column", input.name),
            InputColumns::Default => format!("{} from its default", input.name),
            _ => format!("{} from {}", input.name, listed(feed.columns().iter().map(String::as_str))),
        };
        let has_own_column = |(input, feed): &(&ColumnSpec, &InputColumns)| match feed {
            InputColumns::Column(column) => *column == input.name,
            InputColumns::Columns(_) | InputColumns::Default => false,
        };
        let read =
            inputs.iter().zip(&self.feeds).filter(|(input, _)| !input.is_ignored && input.name != SENT_INPUT);
        let (same, others): (Vec<_>, Vec<_>) = read.partition(has_own_column);
        let same = match same.as_slice() {
            [] => None,
            [(input, _)] => Some(format!("the column {}", input.name)),
            several => {
                Some(format!("the columns {}", listed(several.iter().map(|(it, _)| it.name.as_str()))))
            }
        };
        same.into_iter().chain(others.into_iter().map(describe_feed)).collect::<Vec<_>>().join("; ")
    }

    /// Warns of inputs that have no column, if the model takes records (dictionaries) whose keys may be absent.
    pub fn warning(&self, inputs: &[ColumnSpec]) -> Option<String> {
        let fed = inputs.iter().zip(&self.feeds);
        let lacking = fed.filter(|(input, feed)| !input.optional && **feed == InputColumns::Default);
        let names = listed(lacking.map(|(input, _)| input.name.as_str()));
        (!names.is_empty()).then(|| format!("no column is called {names}, so every row leaves that key out"))
    }

    /// Like [`Self::describe`], but safe to store. In a file without a header, a column's name is really row data.
    /// So the column of a text input is named only if it matches the input's name, or the user has mapped it.
    pub fn describe_without_values(&self, inputs: &[ColumnSpec], options: &MapOptions) -> String {
        let mut redacted = self.clone();
        for (feed, input) in
            redacted.feeds.iter_mut().zip(inputs).filter(|(_, input)| input.element == Element::Bytes)
        {
            let is_chosen =
                similar_names(&input.name, options.maps.iter().map(|(_, to)| to.as_str())).is_some();
            let is_named = similar_names(&input.name, feed.columns().iter().map(String::as_str)).is_some();
            if !is_chosen && !is_named && *feed != InputColumns::Default {
                *feed = InputColumns::Column("the remaining text of each row".to_owned());
            }
        }
        redacted.describe(inputs)
    }

    /// The columns that feed the model, each once.
    pub fn fed(&self, inputs: &[ColumnSpec]) -> Vec<UsedColumn> {
        let mut fed: Vec<UsedColumn> = Vec::new();
        let mut indexes: HashMap<&str, usize> = HashMap::new();
        for (feed, input) in self.feeds.iter().zip(inputs) {
            for name in feed.columns() {
                let is_text = input.element == Element::Bytes;
                let index = *indexes.entry(name.as_str()).or_insert(fed.len());
                match fed.get_mut(index) {
                    Some(known) => known.is_text |= is_text,
                    None => {
                        let absent_as =
                            input.absent_as.as_ref().and_then(Substitute::cell).map(str::to_owned);
                        fed.push(UsedColumn { absent_as, ..UsedColumn::new(name, is_text) });
                    }
                }
            }
        }
        fed
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsedColumn {
    pub name: String,
    /// At least one input takes the values as text.
    pub is_text: bool,
    /// The value to use if a JSON row omits this key; `None` for null.
    pub absent_as: Option<String>,
}

impl UsedColumn {
    pub fn new(name: &str, is_text: bool) -> Self {
        Self { name: name.to_owned(), is_text, absent_as: None }
    }
}

impl InputColumns {
    pub fn columns(&self) -> &[String] {
        match self {
            Self::Column(column) => std::slice::from_ref(column),
            Self::Columns(columns) => columns,
            Self::Default => &[],
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Number,
    Text,
    List,
    Other,
}

/// Finds a column for each input, and decides which columns are copied to the output.
pub fn plan(all: &[FieldRef], inputs: &[ColumnSpec], options: &MapOptions) -> Result<Mapping, RowsError> {
    match plan_with_guess(all, inputs, options)? {
        (mapping, None) => Ok(mapping),
        (_, Some(guess)) => Err(guess.refusal()),
    }
}

/// Like [`plan`], but takes the remaining columns if no names decide, and reports that.
pub fn plan_with_guess(
    all: &[FieldRef],
    inputs: &[ColumnSpec],
    options: &MapOptions,
) -> Result<(Mapping, Option<ColumnGuess>), RowsError> {
    let columns = &Vec::from_iter(all.iter().filter(|column| !is_only_declared(column)).cloned());
    let names = Names::new(columns.iter().map(|column| column.name().as_str()));
    let input_names = Names::new(inputs.iter().map(|spec| spec.name.as_str()));
    let mut feeds: Vec<Option<InputColumns>> = vec![None; inputs.len()];
    for (columns, input) in &options.maps {
        let index = input_names.find(input).ok_or_else(|| {
            let known = listed(inputs.iter().map(|spec| spec.name.as_str()));
            RowsError::Refused(format!("--map: the model has no input '{input}'; it has {known}"))
        })?;
        let found =
            columns.iter().map(|column| existing(column, &names, "--map")).collect::<Result<Vec<_>, _>>()?;
        feeds[index] = Some(match <[String; 1]>::try_from(found) {
            Ok([only]) => InputColumns::Column(only),
            Err(several) => InputColumns::Columns(several),
        });
    }

    let kept = match &options.keep {
        None => {
            all.iter().filter(|column| !holds_images(column)).map(|column| column.name().clone()).collect()
        }
        Some(keep) => {
            let names = Names::new(all.iter().map(|column| column.name().as_str()));
            let kept = keep.iter().map(|column| existing(column, &names, KEEP));
            let mut kept = kept.collect::<Result<Vec<String>, _>>()?;
            let mut seen = HashSet::new();
            kept.retain(|name| seen.insert(name.clone()));
            kept
        }
    };

    let unassigned: Vec<usize> = (0..inputs.len()).filter(|index| feeds[*index].is_none()).collect();
    let matches = names.assign(unassigned.iter().map(|index| inputs[*index].name.as_str()));
    for (input, found) in unassigned.into_iter().zip(matches) {
        let spec = &inputs[input];
        let found = found.filter(|index| can_fill(&columns[*index], spec));
        let by_own_name = found.map(|index| InputColumns::Column(names.list[index].to_owned()));
        feeds[input] = by_own_name.or_else(|| by_column_names(spec, &names));
    }

    feed_images(columns, inputs, &mut feeds);

    // If the model takes dictionaries, its inputs are their keys. Once one key has a column, any other key may go
    // without, if `absent_as` supplies a value for it.
    let has_a_key =
        inputs.iter().zip(&feeds).any(|(input, feed)| input.absent_as.is_some() && feed.is_some());
    let has_substitute = |input: &ColumnSpec| !matches!(input.absent_as, None | Some(Substitute::Nothing));
    let needs_no_column = |input: &ColumnSpec| input.optional || has_a_key && has_substitute(input);
    let missing: Vec<usize> = (0..inputs.len())
        .filter(|index| feeds[*index].is_none() && !needs_no_column(&inputs[*index]))
        .collect();
    let has_one_required_input = inputs.iter().filter(|input| !input.optional).count() == 1;

    // `--map` and matching names come first. A model's only required input may then take the remaining columns.
    let mut guess = None;
    match missing[..] {
        [] => {}
        [index] if has_one_required_input => {
            let fed = feeds.iter().flatten().flat_map(InputColumns::columns);
            let mut used: HashSet<&String> = fed.collect();
            if options.keep.is_some() {
                used.extend(kept.iter());
            }
            let free =
                columns.iter().filter(|column| !used.contains(column.name()) && !is_row_label(column.name()));
            let free: Vec<&FieldRef> = free.collect();
            let feed = feed_from_remaining_columns(&inputs[index], &free)?;
            guess = ColumnGuess::new(&inputs[index], &feed, free.len() > 1);
            feeds[index] = Some(feed);
        }
        _ => {
            let first = &inputs[missing[0]].name;
            let missing = missing.iter();
            let missing = listed(missing.map(|index| inputs[*index].name.as_str()));
            let description = format!("no column names match these inputs of the model: {missing}");
            return Err(RowsError::quoting(
                &description,
                format!(
                    "{description}. There are {}. --map COLUMN={first} selects the column for an input (`map:` in a job)",
                    listed(names.list.iter().copied())
                ),
            ));
        }
    }

    let read = feeds.into_iter().zip(inputs).map(|(feed, input)| if input.is_ignored { None } else { feed });
    let feeds: Vec<InputColumns> = read.map(|feed| feed.unwrap_or(InputColumns::Default)).collect();
    for (feed, input) in feeds.iter().zip(inputs) {
        require_readable(feed.columns().iter().filter_map(|name| columns.get(names.find(name)?)), input)?;
    }

    Ok((Mapping { feeds, kept, keeps_all: options.keep.is_none() }, guess))
}

/// Names that are searched many times, by the rule of [`similar_names`].
struct Names<'a> {
    list: Vec<&'a str>,
    index: OnceCell<NameIndex>,
}

impl<'a> Names<'a> {
    fn new(names: impl Iterator<Item = &'a str>) -> Self {
        Self { list: names.collect(), index: OnceCell::new() }
    }

    fn find(&self, name: &str) -> Option<usize> {
        let all = || self.list.iter().copied();
        let exact = if self.list.len() <= SEARCHED_MAX { only_exact(name, all()) } else { None };
        exact.or_else(|| self.index.get_or_init(|| all().collect()).find(name))
    }

    /// The index of each wanted name. Exact matches come first, and no index is given to two different names.
    fn assign<'w>(&self, wanted: impl Iterator<Item = &'w str>) -> Vec<Option<usize>> {
        let found: Vec<(&str, Option<usize>)> = wanted.map(|name| (name, self.find(name))).collect();
        let mut is_taken = vec![false; self.list.len()];
        for (name, index) in &found {
            if let Some(index) = *index {
                is_taken[index] |= self.list[index] == *name;
            }
        }
        let mut claim = |name: &str, index: usize| {
            let is_available = self.list[index] == name || !is_taken[index];
            is_taken[index] = true;
            is_available
        };
        found.into_iter().map(|(name, index)| index.filter(|index| claim(name, *index))).collect()
    }
}

/// Feeds a matrix by the names of its columns, if the table has all of them.
fn by_column_names(input: &ColumnSpec, names: &Names<'_>) -> Option<InputColumns> {
    if input.column_names.is_empty() {
        return None;
    }
    let found = names
        .assign(input.column_names.iter().map(String::as_str))
        .into_iter()
        .map(|index| Some(names.list[index?].to_owned()));
    Some(match <[String; 1]>::try_from(found.collect::<Option<Vec<String>>>()?) {
        Ok([only]) => InputColumns::Column(only),
        Err(several) => InputColumns::Columns(several),
    })
}

/// Gives a column of images that feeds nothing yet to the only required bytes input without a column.
fn feed_images(columns: &[FieldRef], inputs: &[ColumnSpec], feeds: &mut [Option<InputColumns>]) {
    let Some(images) = columns.iter().find(|column| holds_images(column)) else { return };
    if feeds.iter().flatten().any(|feed| feed.columns().contains(images.name())) {
        return;
    }
    let mut unfed = feeds
        .iter_mut()
        .zip(inputs)
        .filter(|(feed, input)| feed.is_none() && !input.optional && input.element == Element::Bytes);
    if let (Some((feed, _)), None) = (unfed.next(), unfed.next()) {
        *feed = Some(InputColumns::Column(images.name().clone()));
    }
}

/// Whether pandas made the column from the labels of its rows, which it saves in Parquet files.
fn is_row_label(name: &str) -> bool {
    name.starts_with("__index_level_")
}

/// Whether the column can feed the input: a single number in each row cannot fill an input that takes
/// several.
fn can_fill(column: &FieldRef, input: &ColumnSpec) -> bool {
    let is_single_number = kind_of(column.data_type()) == Kind::Number || odd_value(column).is_some();
    !is_single_number || values_of_row(input).is_none_or(|values| values == 1)
}

/// Number of values that the input takes from each row; `None` for any number.
fn values_of_row(input: &ColumnSpec) -> Option<i64> {
    input.row_axes().iter().try_fold(1, |all, length| (*length >= 0).then_some(all * length))
}

/// Refuses columns that a file does not have, or whose numbers can be read in two ways.
fn require_readable<'a>(
    fed: impl Iterator<Item = &'a FieldRef>,
    input: &ColumnSpec,
) -> Result<(), RowsError> {
    for column in fed {
        let ColumnTraits { unclear_value, absent_in, .. } = ColumnTraits::new(column);
        if let Some(file) = absent_in {
            let reason =
                format!("it has no column '{}', which feeds the input '{}'", column.name(), input.name);
            return Err(RowsError::file(file, reason));
        }
        if let Some(value) = unclear_value
            && input.element != Element::Bytes
        {
            return Err(ambiguous_number_error(column, &value));
        }
    }
    Ok(())
}

/// Names, in lower case, of the columns that feed text inputs. Text files must not turn them into numbers, or
/// a postcode would lose its leading zero.
pub fn texts(inputs: &[ColumnSpec], options: &MapOptions) -> Vec<String> {
    let mut texts = Vec::new();
    for input in inputs.iter().filter(|input| input.element == Element::Bytes) {
        let mapped = options.maps.iter().filter(|(_, to)| to.eq_ignore_ascii_case(&input.name));
        let columns = mapped.flat_map(|(columns, _)| columns).chain([&input.name]);
        texts.extend(columns.map(|name| name.to_lowercase()));
    }
    texts
}

/// Index of the only name that matches. Upper and lower case, spaces and punctuation may differ if a single
/// name remains.
pub fn similar_names<'a>(name: &str, names: impl Iterator<Item = &'a str> + Clone) -> Option<usize> {
    only_exact(name, names.clone()).or_else(|| names.collect::<NameIndex>().find(name))
}

fn only_exact<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> Option<usize> {
    let mut found = names.enumerate().filter(|(_, other)| *other == name);
    let (index, _) = found.next()?;
    found.next().is_none().then_some(index)
}

fn existing(column: &str, names: &Names<'_>, option: &'static str) -> Result<String, RowsError> {
    let index = names.find(column);
    index.map(|index| names.list[index].to_owned()).ok_or_else(|| {
        let known = listed(names.list.iter().copied());
        let description = format!("there is no column '{column}'");
        RowsError::NoColumn {
            option,
            problem: Reason::quoting(&description, format!("{description}; there are {known}")),
        }
    })
}

/// Finds columns for the model's only input when no column has its name.
fn feed_from_remaining_columns(input: &ColumnSpec, free: &[&FieldRef]) -> Result<InputColumns, RowsError> {
    let free = Vec::from_iter(free.iter().copied().filter(|column| !crate::column::is_text_form(column)));
    let wanted = if input.element == Element::Bytes { Kind::Text } else { Kind::Number };
    let values = values_of_row(input);
    if values != Some(1)
        && let [only] = &columns_of_kind(&free, Kind::List)[..]
    {
        return Ok(InputColumns::Column(only.clone()));
    }

    // A column with a non-numeric value may be an identifier or a feature with a bad value. The columns are used
    // only if all of them together fit the input; otherwise the user has to choose.
    let matching = free.iter().filter(|column| may_be_of_kind(column, wanted));
    let matching: Vec<String> = matching.map(|column| column.name().clone()).collect();
    match (&matching[..], values) {
        ([only], None | Some(1)) => return Ok(InputColumns::Column(only.clone())),
        (several, None) if several.len() > 1 => return Ok(InputColumns::Columns(matching)),
        (several, Some(values)) if several.len() as i64 == values => {
            return Ok(InputColumns::Columns(matching));
        }
        _ => {}
    }

    // No choice of columns fits, so the rest builds the error message.
    let kind = if wanted == Kind::Text { "text" } else { "numbers" };

    let doubtful: Vec<String> = if wanted == Kind::Number {
        free.iter()
            .filter_map(|column| match odd_value(column)?.as_str() {
                "" => Some(format!("{} (empty)", column.name())),
                odd => Some(format!("{} ('{odd}')", column.name())),
            })
            .collect()
    } else {
        Vec::new()
    };

    let sure = columns_of_kind(&free, wanted);
    let mut available = match &sure[..] {
        [] => format!("there are none of {kind}"),
        _ => format!("there are {} of {kind}: {}", sure.len(), listed(sure.iter().map(String::as_str))),
    };
    if !doubtful.is_empty() {
        let doubtful = listed(doubtful.iter().map(String::as_str));
        available.push_str(&format!("; these may be numbers or not: {doubtful}"));
    }

    let takes = values.map_or_else(|| "some".to_owned(), |values| values.to_string());

    // The advice names no columns, because nothing tells a feature from an identifier or the target.
    let name = &input.name;
    let advice = match values {
        Some(1) => format!("--map COLUMN={name} names the column that feeds it"),
        _ => format!("Name the features in the order of the training with --map COLUMN,COLUMN,…={name}"),
    };

    let description = format!(
        "no column name matches the input '{name}', which takes {takes} values of {kind} from each row"
    );
    Err(RowsError::quoting(&description, format!("{description}; {available}. {advice}")))
}

fn columns_of_kind(columns: &[&FieldRef], kind: Kind) -> Vec<String> {
    let columns = columns.iter().filter(|column| kind_of(column.data_type()) == kind);
    columns.map(|column| column.name().clone()).collect()
}

/// Whether some values of the column are numbers, also if others are not.
pub fn has_numbers(column: &FieldRef) -> bool {
    kind_of(column.data_type()) == Kind::Number || odd_value(column).is_some_and(|odd| !odd.is_empty())
}

fn may_be_of_kind(column: &FieldRef, kind: Kind) -> bool {
    kind_of(column.data_type()) == kind || kind == Kind::Number && odd_value(column).is_some()
}

/// A value that is not a number, from a column that may hold numbers; empty if the column has no values.
fn odd_value(column: &FieldRef) -> Option<String> {
    match column.data_type() {
        DataType::Null => Some(String::new()),
        other if kind_of(other) == Kind::Text => ColumnTraits::new(column).odd_value,
        _ => None,
    }
}

fn kind_of(data_type: &DataType) -> Kind {
    match data_type {
        DataType::Dictionary(_, values) => kind_of(values),
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => Kind::Text,
        DataType::List(_)
        | DataType::LargeList(_)
        | DataType::FixedSizeList(..)
        | DataType::ListView(_)
        | DataType::LargeListView(_)
        | DataType::Binary
        | DataType::LargeBinary
        | DataType::BinaryView => Kind::List,
        DataType::Boolean => Kind::Number,
        other if other.is_numeric() => Kind::Number,
        _ => Kind::Other,
    }
}

pub fn listed<'a>(names: impl Iterator<Item = &'a str>) -> String {
    list_first(names, NAMES_DISPLAYED)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::datatypes::Field;

    use super::*;
    use crate::model::spec as input;

    fn columns(columns: &[(&str, DataType)]) -> Vec<FieldRef> {
        columns.iter().map(|(name, kind)| Arc::new(Field::new(*name, kind.clone(), true))).collect()
    }

    fn customers() -> Vec<FieldRef> {
        columns(&[
            ("customer_id", DataType::Int64),
            ("Tenure", DataType::Int64),
            ("Monthly Charges", DataType::Float64),
            ("contract", DataType::Utf8),
        ])
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_matrix_with_names_is_fed_by_them_and_never_against_them() {
        let column_names = names(&["age", "income", "tenure"]);
        let matrix = [ColumnSpec { column_names, ..input("x", Element::Fp32, &[-1, 3]) }];
        let fed = |header: &[&str]| {
            let table = columns(&header.iter().map(|name| (*name, DataType::Int64)).collect::<Vec<_>>());
            let mapping = plan(&table, &matrix, &MapOptions::default());
            mapping.map(|mapping| mapping.feeds[0].columns().join(",")).map_err(|error| error.to_string())
        };
        assert_eq!(fed(&["tenure", "id", "Age", "income"]).unwrap(), "Age,income,tenure");
        assert_eq!(fed(&["f0", "f1", "f2"]).unwrap(), "f0,f1,f2");
        for header in [["c", "a", "b"], ["age", "salary", "tenure"], ["tenure", "age", "salary"]] {
            let refusal = fed(&header).unwrap_err();
            assert!(refusal.contains("calls its features age, income, tenure."), "{refusal}");
            assert!(refusal.ends_with(&format!("--map {}=x", header.join(","))), "{refusal}");
        }
    }

    #[test]
    fn columns_find_the_inputs_that_are_called_like_them() {
        let inputs = [
            input("tenure", Element::Fp32, &[-1, 1]),
            input("monthly_charges", Element::Fp32, &[-1, 1]),
            ColumnSpec { optional: true, ..input("threshold", Element::Fp32, &[]) },
        ];
        let mapping = plan(&customers(), &inputs, &MapOptions::default()).unwrap();
        let feeds = [
            InputColumns::Column("Tenure".into()),
            InputColumns::Column("Monthly Charges".into()),
            InputColumns::Default,
        ];
        assert_eq!(mapping.feeds, feeds);
        assert_eq!(mapping.kept, ["customer_id", "Tenure", "Monthly Charges", "contract"]);
    }

    #[test]
    fn a_column_with_the_exact_name_of_one_input_feeds_no_similar_one() {
        let inputs = ["T", "t"].map(|name| input(name, Element::Fp32, &[-1, 1]));
        let table = columns(&[("t", DataType::Int64)]);
        let refused = plan(&table, &inputs, &MapOptions::default()).unwrap_err().to_string();
        assert!(refused.starts_with("no column names match these inputs of the model: T. "), "{refused}");
    }

    #[test]
    fn an_input_that_has_a_column_of_its_name_is_named_once() {
        let inputs =
            ["customer_id", "Tenure", "monthly_charges"].map(|name| input(name, Element::Fp32, &[-1, 1]));
        let mapping = plan(&customers(), &inputs, &MapOptions::default()).unwrap();
        assert_eq!(
            mapping.describe(&inputs),
            "the columns customer_id, Tenure; monthly_charges from Monthly Charges"
        );
    }

    #[test]
    fn what_is_left_fills_the_only_matrix_only_if_any_order_is_allowed() {
        let matrix = [input("X", Element::Fp32, &[-1, 2])];
        let keep = MapOptions { keep: Some(names(&["CUSTOMER_ID", "customer_id"])), ..MapOptions::default() };
        let refused = plan(&customers(), &matrix, &keep).unwrap_err().to_string();
        assert!(refused.ends_with("add --map 'Tenure,Monthly Charges=X'"), "{refused}");
        let (mapping, order) = plan_with_guess(&customers(), &matrix, &keep).unwrap();
        assert!(order.unwrap().advice_for_job().contains(r#"`map: {"X":["Tenure","Monthly Charges"]}`"#));
        assert_eq!(mapping.feeds, [InputColumns::Columns(names(&["Tenure", "Monthly Charges"]))]);
        assert_eq!(mapping.kept, ["customer_id"]);

        let refused = plan(&customers(), &matrix, &MapOptions::default()).unwrap_err().to_string();
        assert!(refused.contains(
            "takes 2 values of numbers from each row; there are 3 of numbers: customer_id, Tenure"
        ));
        assert!(refused.contains("--map"), "{refused}");
    }

    #[test]
    fn the_row_labels_of_pandas_feed_only_what_names_them() {
        let label = "__index_level_0__";
        let table = columns(&[("a", DataType::Int64), ("b", DataType::Float64), (label, DataType::Int64)]);
        for width in [2, -1] {
            let matrix = [input("X", Element::Fp32, &[-1, width])];
            let (mapping, _) = plan_with_guess(&table, &matrix, &MapOptions::default()).unwrap();
            assert_eq!(mapping.feeds, [InputColumns::Columns(names(&["a", "b"]))]);
        }
        let maps = vec![(names(&[label]), "X".to_owned())];
        let options = MapOptions { maps, ..MapOptions::default() };
        let mapping = plan(&table, &[input("X", Element::Fp32, &[-1])], &options).unwrap();
        assert_eq!(mapping.feeds, [InputColumns::Column(label.to_owned())]);
    }

    fn in_doubt(name: &str, odd_value: &str) -> FieldRef {
        let traits = ColumnTraits { odd_value: Some(odd_value.to_owned()), ..ColumnTraits::default() };
        Arc::new(traits.attach_to(&Field::new(name, DataType::Utf8, true)))
    }

    #[test]
    fn no_column_replaces_one_with_an_odd_value() {
        let matrix = [input("X", Element::Fp32, &[-1, 2])];
        let mut table = columns(&[("id", DataType::Int64), ("a", DataType::Int64), ("plan", DataType::Utf8)]);
        table.push(in_doubt("b", "?"));
        let refused = plan(&table, &matrix, &MapOptions::default()).unwrap_err().to_string();
        let expected = "there are 2 of numbers: id, a; these may be numbers or not: b ('?'). Name the features in the order of the training with --map COLUMN,COLUMN,…=X";
        assert!(refused.ends_with(expected), "{refused}");
        let keep = MapOptions { keep: Some(names(&["id"])), ..MapOptions::default() };
        let (mapping, _) = plan_with_guess(&table, &matrix, &keep).unwrap();
        assert_eq!(mapping.feeds, [InputColumns::Columns(names(&["a", "b"]))]);
    }

    #[test]
    fn a_column_called_like_a_matrix_does_not_fill_it() {
        let matrix = [input("X", Element::Fp32, &[-1, 2])];
        let table = columns(&[("x", DataType::Int64), ("y", DataType::Int64)]);
        let (mapping, _) = plan_with_guess(&table, &matrix, &MapOptions::default()).unwrap();
        assert_eq!(mapping.feeds, [InputColumns::Columns(names(&["x", "y"]))]);
    }

    #[test]
    fn other_columns_feed_only_inputs_of_tables_and_only_one() {
        let two = [input("fee", Element::Fp32, &[-1, 1]), input("age", Element::Fp32, &[-1, 1])];
        let table = columns(&[("fee", DataType::Int64), ("years", DataType::Int64)]);
        let refused = plan(&table, &two, &MapOptions::default()).unwrap_err().to_string();
        assert!(refused.starts_with("no column names match these inputs of the model: age. "), "{refused}");
    }

    #[test]
    fn all_files_need_the_columns_of_a_matrix() {
        let matrix = [input("X", Element::Fp32, &[-1, 2])];
        let with = |traits: ColumnTraits| {
            let first = Arc::new(Field::new("a", DataType::Int64, true));
            [first, Arc::new(traits.attach_to(&Field::new("b", DataType::Float64, true)))]
        };
        let refused = |traits: ColumnTraits| {
            plan(&with(traits), &matrix, &MapOptions::default()).unwrap_err().to_string()
        };
        let absent = refused(ColumnTraits { absent_in: Some("may.csv".into()), ..ColumnTraits::default() });
        assert_eq!(absent, "may.csv: it has no column 'b', which feeds the input 'X'");
        let ambiguous_number_error =
            refused(ColumnTraits { unclear_value: Some("12.500".into()), ..ColumnTraits::default() });
        assert!(
            ambiguous_number_error.starts_with("column 'b': is 12.500 a number with a fraction, or 12500?"),
            "{ambiguous_number_error}"
        );
    }

    #[test]
    fn lists_and_texts_find_the_only_input_too() {
        let pixels =
            columns(&[("id", DataType::Int64), ("pixels", DataType::new_list(DataType::Float32, true))]);
        let image = [input("image", Element::Fp32, &[-1, 1, 28, 28])];
        assert_eq!(
            plan(&pixels, &image, &MapOptions::default()).unwrap().feeds,
            [InputColumns::Column("pixels".into())]
        );
        let text = [input("text", Element::Bytes, &[-1, 1])];
        assert_eq!(
            plan(&customers(), &text, &MapOptions::default()).unwrap().feeds,
            [InputColumns::Column("contract".into())]
        );
    }

    #[test]
    fn the_user_has_the_last_word() {
        let matrix = [input("X", Element::Fp32, &[-1, 2])];
        let maps = vec![(names(&["monthly charges", "tenure"]), "x".to_owned())];
        let mapping = plan(&customers(), &matrix, &MapOptions { maps, keep: Some(Vec::new()) }).unwrap();
        assert_eq!(mapping.feeds, [InputColumns::Columns(names(&["Monthly Charges", "Tenure"]))]);
        let fed: Vec<_> = mapping.fed(&matrix).into_iter().map(|fed| fed.name).collect();
        assert_eq!(fed, ["Monthly Charges", "Tenure"]);

        for (column, to, reason) in [
            ("tenor", "X", "--map: there is no column 'tenor'; there are customer_id, Tenure, "),
            ("tenure", "Y", "--map: the model has no input 'Y'; it has X"),
        ] {
            let maps = vec![(names(&[column]), to.to_owned())];
            let refused =
                plan(&customers(), &matrix, &MapOptions { maps, keep: None }).unwrap_err().to_string();
            assert!(refused.starts_with(reason), "{refused}");
        }
    }
}
