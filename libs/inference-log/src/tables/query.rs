//! Runs SQL queries over the inference log. Each model has a table, and `predictions` has the columns that
//! all models share.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::arrow::util::pretty::pretty_format_batches;
use datafusion::catalog::TableProvider;
use datafusion::datasource::empty::EmptyTable;
use datafusion::datasource::file_format::parquet::ParquetFormat;
use datafusion::datasource::listing::{ListingOptions, ListingTable, ListingTableConfig, ListingTableUrl};
use datafusion::error::DataFusionError;
use datafusion::execution::context::SQLOptions;
use datafusion::execution::memory_pool::{FairSpillPool, TrackConsumersPool};
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::logical_expr::{col, lit};
use datafusion::prelude::{DataFrame, SessionConfig, SessionContext};
use datafusion::sql::parser::{DFParser, Statement};
use datafusion::sql::sqlparser::ast;
use futures::StreamExt;
use starling_rows::RowsError;
use starling_rows::memory;
use starling_rows::sink::{FileEncoder, SinkFormat};
use starling_rows::storage::Folder;
use starling_rows::unknown_names;
use starling_strings::sql_identifier;

use super::events_table;
use super::flattening::{Stars, flatten};
use super::ground_truth_table::GroundTruthTable;
use super::joined_tables::JoinedTables;
use super::label_joins;
use super::labels;
use super::layout;
use super::merged_fields;
use super::missing;
use super::requests::InferenceLogRows;
use super::shadowed;
use super::table::InferenceLogTable;
use super::wildcards;
use crate::quality::logged::ground_truth::LabelSources;

/// Table with the columns that all models share.
const PREDICTIONS: &str = "predictions";
const LABELS: &str = "labels";
/// Name of the table of labels if a model is called `labels`. Such a model had its table first, and keeps it.
const LABELS_FALLBACK: &str = "_labels";
/// Built-in tables. Each hides the table of a model with the same name, which therefore gets a second name.
pub(super) const BUILT_IN: [&str; 4] = [PREDICTIONS, "feedback", "shadows", "events"];
const COMMON: [&str; 16] = [
    "time",
    "decision",
    "row",
    "version",
    "epoch",
    "rollout",
    "arm",
    "propensity",
    "node",
    "answered_by",
    "request_id",
    "principal",
    "key",
    "latency_us",
    "outcome",
    "error",
];
/// Struct columns with a field for each logged name, as in `inputs.age`. `kept` has pass-through fields and keys.
const STRUCT_COLUMNS: [&str; 4] = ["parameters", "inputs", "outputs", "kept"];
/// Maximum number of rows that a human-readable table shows.
const DISPLAYED_MAX: usize = 1_000;

/// The recorded tables of one model, one for each node that keeps its own.
#[derive(Clone)]
pub struct LoggedTables {
    pub model: String,
    pub tables: Vec<String>,
}

/// The tables that a query can read besides the predictions, and the query's options.
#[derive(Default)]
pub struct ExtraTables {
    /// Addresses of the tables with feedback, as `feedback`.
    pub rewards: Option<Vec<String>>,
    /// Addresses of the tables with predictions of shadows, as `shadows`.
    pub shadows: Option<Vec<String>>,
    /// A file with the events of the cluster, one JSON object on each line, as `events`.
    pub events: Option<PathBuf>,
    /// The sources of `ground_truth`. It needs a private folder around the file for the result.
    pub labels: Option<LabelSources>,
    /// Whether `feedback` and `shadows` have only the rows of the models that have a [`LoggedTables`].
    pub is_limited: bool,
    /// The models whose tables the query needs. `None` opens all tables.
    pub named: Option<Vec<String>>,
    /// Models whose tables are on other nodes and were not copied for this query.
    pub elsewhere: Vec<String>,
    /// The rows go to a model or to drift detection. So a logged NaN is NULL only in filters, and no number becomes a
    /// string.
    pub keeps_nan: bool,
    /// Columns of floats are written as strings, because JSON has no NaN.
    pub floats_as_strings: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuerySummary {
    pub rows: u64,
    /// Name and type of each column, such as `latency_us` and `integer`.
    pub columns: Vec<(String, String)>,
    pub notes: Vec<String>,
}

/// Writes the result of a query to a file. Without a format, it is a human-readable table; JSON is written as
/// one array.
pub async fn write_query_result(
    sql: &str,
    recordings: &[LoggedTables],
    extra: &ExtraTables,
    format: Option<SinkFormat>,
    out: &Path,
) -> Result<QuerySummary, RowsError> {
    let has_model_named_labels = recordings.iter().any(|recording| recording.model == LABELS);
    let labels_name = if has_model_named_labels { LABELS_FALLBACK } else { LABELS };
    let joined_models =
        if extra.named.is_none() { models_of_label_joins(sql, labels_name, recordings) } else { None };
    let named = if joined_models.is_some() { joined_models.as_deref() } else { extra.named.as_deref() };

    let (context, mut schemas, for_labels) = with_tables(recordings, named).await?;
    if for_labels.is_none() && extra.elsewhere.is_empty() {
        return Err(RowsError::NothingRecorded);
    }

    add_feedback_and_shadows(&context, &mut schemas, sql, recordings, extra, named.is_none()).await?;

    // Opening the stored labels takes time, so other queries get only their columns.
    let labels = match for_labels {
        Some(for_labels) if sql.contains(labels_name) => {
            let is_joined =
                |it: &&LoggedTables| joined_models.as_ref().is_none_or(|models| models.contains(&it.model));
            let labelled = Vec::from_iter(recordings.iter().filter(is_joined).cloned());
            labels::table(&context, &labelled, for_labels).await?
        }
        _ => labels::empty()?,
    };
    add(&context, labels_name, labels)?;

    let ground_truth = extra.labels.as_ref().map(|sources| GroundTruthTable::new(recordings, sources, out));
    let mut ground_truth = ground_truth.transpose()?;
    let mut label_tables = vec![labels_name];
    if let Some(table) = &ground_truth {
        add(&context, table.name, Arc::clone(&table.provider))?;
        label_tables.push(table.name);
    }

    if let Some(events) = &extra.events {
        add(&context, "events", events_table::open(events)?)?;
    }

    let mut notes = merge_fields(&context, &mut schemas, sql, extra.keeps_nan).await?;

    let state = context.state();
    let dialect = state.config().options().sql_parser.dialect;
    let mut statement = state.sql_to_statement(sql, &dialect)?;
    let stars = rewrite_statement(&mut statement, recordings, &schemas, &label_tables);

    if let Some(table) = &mut ground_truth {
        notes.extend(table.cover(&state, &statement, labels_name)?);
    }

    let plan = match state.statement_to_plan(statement).await {
        Ok(plan) => plan,
        Err(error) => {
            let Some(name) = unknown_names::table(&context, sql) else {
                return Err(no_column(error, &schemas));
            };
            // The error lists the models that have logged rows. Finding them requires opening all tables.
            let (with_all, ..) = Box::pin(with_tables(recordings, None)).await?;
            return Err(no_table(&name, [&context, &with_all], &extra.elsewhere));
        }
    };

    let read_only =
        SQLOptions::new().with_allow_ddl(false).with_allow_dml(false).with_allow_statements(false);
    read_only.verify_plan(&plan)?;

    let mut rows = context.execute_logical_plan(missing::rewrite_query(plan, extra.keeps_nan)?).await?;
    if let Some(table) = &ground_truth {
        rows = Box::pin(table.fill(rows, &mut notes)).await?;
    }
    write_rows(rows, &stars, extra, format, out, notes).await
}

/// Registers the tables `feedback` and `shadows`. Unless the query `opens_all` tables, one that it does not name is empty.
async fn add_feedback_and_shadows(
    context: &SessionContext,
    schemas: &mut HashMap<String, SchemaRef>,
    sql: &str,
    recordings: &[LoggedTables],
    extra: &ExtraTables,
    opens_all: bool,
) -> Result<(), RowsError> {
    let others = [
        ("feedback", &extra.rewards, InferenceLogRows::Rewards(Vec::new()), &[][..]),
        ("shadows", &extra.shadows, InferenceLogRows::Shadows(Vec::new()), &["outputs"][..]),
    ];
    for (name, tables, empty_rows, required_columns) in others {
        let Some(tables) = tables else { continue };
        let is_needed = opens_all || sql.contains(name);
        let mut table =
            joined_or_empty(context, if is_needed { tables } else { &[] }, &empty_rows, required_columns)
                .await?;
        if extra.is_limited && is_needed {
            table = labels::from_models(context.read_table(table)?, recordings)?.into_view();
        }
        schemas.insert(name.to_owned(), table.schema());
        add(context, name, table)?;
    }
    Ok(())
}

/// Replaces each table of which the query needs merged fields. Returns notes about them.
async fn merge_fields(
    context: &SessionContext,
    schemas: &mut HashMap<String, SchemaRef>,
    sql: &str,
    keeps_nan: bool,
) -> Result<Vec<String>, RowsError> {
    let mut notes = Vec::new();
    for (name, schema) in schemas.iter_mut().filter(|(name, _)| sql.contains(name.as_str())) {
        let rows = context.table(sql_identifier(name)).await?;
        if let Some(merged) = Box::pin(merged_fields::merge(rows, sql, keeps_nan)).await? {
            add(context, &sql_identifier(name), merged.table)?;
            *schema = merged.listed;
            notes.extend(merged.notes);
        }
    }
    Ok(notes)
}

/// Resolves the names of hidden models, joins labels by row, and expands wildcards.
fn rewrite_statement(
    statement: &mut Statement,
    recordings: &[LoggedTables],
    schemas: &HashMap<String, SchemaRef>,
    label_tables: &[&str],
) -> Stars {
    let Statement::Statement(statement) = statement else { return Stars::new() };
    let is_model = |name: &&str| recordings.iter().any(|recording| recording.model == *name);
    shadowed::resolve(statement.as_mut(), BUILT_IN.into_iter().filter(is_model).collect());
    let tables_with_row =
        schemas.iter().filter(|(_, schema)| schema.index_of("row").is_ok()).map(|(name, _)| name.as_str());
    let tables_with_row = tables_with_row.chain([PREDICTIONS]).chain(label_tables.iter().copied());
    let tables_with_row: HashSet<String> = tables_with_row.map(str::to_owned).collect();
    for name in label_tables {
        label_joins::match_rows(statement.as_mut(), name, tables_with_row.clone());
    }
    wildcards::expand_wildcards(statement.as_mut(), schemas)
}

/// Executes the query, and writes its rows to `out` with their structs flattened.
async fn write_rows(
    rows: DataFrame,
    stars: &Stars,
    extra: &ExtraTables,
    format: Option<SinkFormat>,
    out: &Path,
    notes: Vec<String>,
) -> Result<QuerySummary, RowsError> {
    let no_rows = RecordBatch::new_empty(Arc::clone(rows.schema().inner()));
    let schema = flatten(no_rows, stars, extra.keeps_nan)?.schema();
    let mut rows = rows.execute_stream().await.map_err(planning_error)?;
    let mut writer = Writer::new(format, &schema, out)?;
    while let Some(batch) = rows.next().await {
        let batch = flatten(batch?, stars, extra.keeps_nan)?;
        writer.write(if extra.floats_as_strings { format_floats(&batch)? } else { batch })?;
    }

    let column = |field: &FieldRef| (field.name().clone(), type_name(field.data_type()).to_owned());
    let columns = schema.fields().iter().map(column).collect();
    Ok(QuerySummary { rows: writer.finish(out)?, columns, notes })
}

/// The models that a query names, if it needs no labels or predictions of any other. `None` also for invalid SQL, which
/// the planner reports.
fn models_of_label_joins(sql: &str, labels_name: &str, recordings: &[LoggedTables]) -> Option<Vec<String>> {
    if !sql.contains(labels_name) {
        return None;
    }
    let Statement::Statement(statement) = DFParser::parse_sql(sql).ok()?.pop_front()? else { return None };
    let ast::Statement::Query(query) = *statement else { return None };

    let models = recordings.iter().map(|recording| recording.model.clone());
    // Without quotes, the name of a built-in table does not mean the model.
    let joinable = models.clone().filter(|model| !BUILT_IN.contains(&model.as_str())).collect();
    let tables = label_joins::tables_if_limited(&query, labels_name, joinable)?;
    let needs_all = tables.contains(PREDICTIONS) || tables.contains("information_schema");
    let is_named = |model: &String| tables.contains(model) || tables.contains(&shadowed::second_name(model));
    (!needs_all).then(|| models.filter(is_named).collect())
}

fn format_floats(batch: &RecordBatch) -> Result<RecordBatch, RowsError> {
    let mut columns = Vec::new();
    for (field, column) in batch.schema_ref().fields().iter().zip(batch.columns()) {
        let data_type = if field.data_type().is_floating() { &DataType::Utf8 } else { field.data_type() };
        columns.push((field.name(), datafusion::arrow::compute::cast(column, data_type)?));
    }
    Ok(if columns.is_empty() { batch.clone() } else { RecordBatch::try_from_iter(columns)? })
}

fn type_name(data_type: &DataType) -> &'static str {
    match data_type {
        DataType::Timestamp(..) => "timestamp",
        DataType::Date32 | DataType::Date64 => "date",
        DataType::Boolean => "boolean",
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View => "text",
        DataType::Dictionary(_, values) => type_name(values),
        integer if integer.is_integer() => "integer",
        number if number.is_numeric() => "number",
        _ => "other",
    }
}

fn no_table(name: &str, contexts: [&SessionContext; 2], elsewhere: &[String]) -> RowsError {
    let schemas = contexts.into_iter().filter_map(|context| context.catalog("datafusion")?.schema("public"));
    let known = schemas.flat_map(|schema| schema.table_names()).chain(elsewhere.iter().cloned());
    let known = Vec::from_iter(BTreeSet::from_iter(known));
    RowsError::Refused(format!(
        "table '{name}' is not found; there are {}. A model has a table once its predictions are logged; `capture: {{}}` in its spec turns logging on",
        known.join(", ")
    ))
}

/// DataFusion fails to plan some valid expressions on the fields of a struct, and reports only its internals.
pub(super) fn planning_error(error: DataFusionError) -> RowsError {
    const SYMPTOMS: [&str; 2] = ["__datafusion_extracted", "does not satisfy order requirements"];
    let message = error.to_string();
    if !SYMPTOMS.iter().any(|symptom| message.contains(symptom)) {
        return error.into();
    }
    let reason = "a join or window cannot compute with a field such as inputs.age; select the field in a subquery first, as in `WITH t AS (SELECT inputs.age AS age FROM MODEL)`";
    RowsError::Refused(reason.to_owned())
}

/// Users often name an input without `inputs.`, so the error suggests its full name.
fn no_column(error: DataFusionError, schemas: &HashMap<String, SchemaRef>) -> RowsError {
    let Some(name) = unknown_names::column(&error) else { return error.into() };
    let has_field = |column: &&FieldRef| match column.data_type() {
        DataType::Struct(fields) => fields.find(name).is_some(),
        _ => false,
    };
    match schemas.values().flat_map(|schema| schema.fields()).find(has_field) {
        Some(column) => {
            RowsError::Refused(format!("there is no column '{name}'; it is called {}.{name}", column.name()))
        }
        None => error.into(),
    }
}

/// Opens the tables of the `named` models, or of all. Also returns the predictions in the form that `labels` needs.
async fn with_tables(
    recordings: &[LoggedTables],
    named: Option<&[String]>,
) -> Result<(SessionContext, HashMap<String, SchemaRef>, Option<DataFrame>), RowsError> {
    let mut context = None;
    let mut schemas = HashMap::new();
    let mut common = None;
    let is_named = |model: &String| named.is_none_or(|named| named.contains(model));
    let (first, others): (Vec<_>, Vec<_>) = recordings.iter().partition(|it| is_named(&it.model));
    for LoggedTables { model, tables } in first.into_iter().chain(others) {
        // Other tables are opened only to find out whether anything is logged at all.
        if common.is_some() && !is_named(model) {
            break;
        }

        if let (None, Some(address)) = (&context, tables.first()) {
            context = Some(self::context(InferenceLogTable::at(address)?.folder())?);
        }
        let Some(context) = &context else { continue };
        let Some((table, schema)) = joined(context, tables, &STRUCT_COLUMNS).await? else { continue };

        let all = COMMON.iter().map(|name| col(format!("\"{name}\"")));
        let selected = [lit(model.as_str()).alias("model")].into_iter().chain(all).collect::<Vec<_>>();
        let model_rows = context.read_table(Arc::clone(&table))?.select(selected)?;
        let for_labels = labels::logged(model, context.read_table(Arc::clone(&table))?)?;
        common = Some(match common {
            None => (model_rows, for_labels),
            Some((others, other_for_labels)) => {
                (model_rows.union(others)?, for_labels.union(other_for_labels)?)
            }
        });

        if BUILT_IN.contains(&model.as_str()) {
            let name = shadowed::second_name(model);
            context.register_table(sql_identifier(&name), Arc::clone(&table))?;
            schemas.insert(name, Arc::clone(&schema));
        }

        context.register_table(sql_identifier(model), table)?;
        schemas.insert(model.clone(), schema);
    }

    let context = context.ok_or(RowsError::NothingRecorded)?;
    let (common, for_labels) = common.unzip();
    if let Some(common) = common {
        add(&context, PREDICTIONS, common.into_view())?;
    }
    Ok((context, schemas, for_labels))
}

/// Registers a built-in table. The table of a model with the same name stays available under its second name.
fn add(context: &SessionContext, name: &str, table: Arc<dyn TableProvider>) -> Result<(), RowsError> {
    context.deregister_table(name)?;
    context.register_table(name, table)?;
    Ok(())
}

/// Combines the tables of several nodes. If all are empty, the result has the columns of `empty_rows`.
pub(super) async fn joined_or_empty(
    context: &SessionContext,
    tables: &[String],
    empty_rows: &InferenceLogRows,
    required_columns: &[&str],
) -> Result<Arc<dyn TableProvider>, RowsError> {
    match joined(context, tables, required_columns).await? {
        Some((table, _)) => Ok(table),
        None => files_table(Vec::new(), empty_rows.batch(&Schema::empty())?.schema()),
    }
}

/// Combines the tables of several nodes; `None` if all are empty. The result always has the `required_columns`.
pub(super) async fn joined(
    context: &SessionContext,
    tables: &[String],
    required_columns: &[&str],
) -> Result<Option<(Arc<dyn TableProvider>, SchemaRef)>, RowsError> {
    let mut files = Vec::new();
    let mut columns = Vec::new();
    for address in tables {
        if let Some((table_files, schema)) = InferenceLogTable::at(address)?.files().await? {
            files.push(table_files);
            columns.push(Schema::new(schema.fields().clone()));
        }
    }
    // A model that has only returned errors has no outputs yet.
    let is_missing = |name: &&&str| columns.iter().all(|columns| columns.index_of(name).is_err());
    let placeholder = |name: &&str| Arc::new(Field::new(*name, DataType::Utf8, true));
    let missing: Vec<FieldRef> = required_columns.iter().filter(is_missing).map(placeholder).collect();
    let Some(last) = columns.last_mut() else { return Ok(None) };
    *last = Schema::new(last.fields().iter().cloned().chain(missing).collect::<Vec<_>>());
    let table = match Schema::try_merge(columns.iter().cloned()) {
        Ok(merged) => files_table(files.concat(), Arc::new(merged))?,
        Err(_) => in_several_types(context, files, columns)?,
    };
    let schema = table.schema();
    Ok(Some((table, schema)))
}

/// Combines tables where a column has different types.
fn in_several_types(
    context: &SessionContext,
    files: Vec<Vec<String>>,
    columns: Vec<Schema>,
) -> Result<Arc<dyn TableProvider>, RowsError> {
    let selected = layout::in_one_layout(&columns)?;
    let mut tables = Vec::with_capacity(files.len());
    for ((files, columns), selected) in files.into_iter().zip(columns).zip(selected) {
        let rows = context.read_table(files_table(files, Arc::new(columns))?)?;
        tables.push(rows.select(selected)?.into_view());
    }
    let schema = tables.first().map(|table| table.schema()).ok_or(RowsError::NothingRecorded)?;
    Ok(Arc::new(JoinedTables { schema, tables }))
}

/// Bytes that a query may use on the disk with this folder: half of the space beyond the reserve.
pub(crate) fn spare_bytes(folder: &Path) -> Result<u64, RowsError> {
    Ok(starling_disk::spare_bytes(folder)? / 2)
}

/// A session that uses many cores and limited memory, and can read files in this folder.
pub(super) fn context(folder: &Folder) -> Result<SessionContext, RowsError> {
    // `SHOW TABLES` needs the information schema, and users often begin with it.
    let mut config = SessionConfig::new().with_information_schema(true);
    // Column names keep their upper and lower case.
    config.options_mut().sql_parser.enable_ident_normalization = false;
    config.options_mut().execution.parquet.pushdown_filters = true;
    let consumers_displayed = std::num::NonZeroUsize::MIN;
    let pool = TrackConsumersPool::new(FairSpillPool::new(memory::for_queries()), consumers_displayed);
    let runtime = RuntimeEnvBuilder::new()
        .with_memory_pool(Arc::new(pool))
        .with_max_temp_directory_size(spare_bytes(&std::env::temp_dir())?)
        .build_arc()?;
    let context = SessionContext::new_with_config_rt(config, runtime);
    context.register_udaf(super::auc::function());
    crate::features::files::functions().into_iter().for_each(|function| context.register_udf(function));
    if let Some(bucket) = folder.bucket()? {
        context.register_object_store(&bucket.url, bucket.store);
    }
    Ok(context)
}

/// Combines files into one table. A column that a file does not have is NULL there.
pub(super) fn files_table(
    files: Vec<String>,
    schema: SchemaRef,
) -> Result<Arc<dyn TableProvider>, RowsError> {
    if files.is_empty() {
        return Ok(Arc::new(EmptyTable::new(schema)));
    }
    let files = files.iter().map(ListingTableUrl::parse).collect::<Result<Vec<_>, _>>()?;
    let options = ListingOptions::new(Arc::new(ParquetFormat::default())).with_file_extension("");
    let config =
        ListingTableConfig::new_with_multi_paths(files).with_listing_options(options).with_schema(schema);
    Ok(Arc::new(ListingTable::try_new(config)?))
}

/// Writes rows to a file, within the free space of its disk.
enum Writer {
    Preview { rows: Vec<RecordBatch>, schema: SchemaRef, count: u64 },
    File { encoder: Box<FileEncoder>, file: File, bytes_max: u64, count: u64, is_lines: bool },
}

impl Writer {
    fn new(format: Option<SinkFormat>, schema: &SchemaRef, out: &Path) -> Result<Self, RowsError> {
        let Some(format) = format else {
            return Ok(Self::Preview { rows: Vec::new(), schema: Arc::clone(schema), count: 0 });
        };
        let file = File::create(out)?;
        let is_lines = format == SinkFormat::Ndjson;
        let encoder = Box::new(FileEncoder::new(format, schema, Path::new(""), Box::new(file.try_clone()?))?);
        // JSON needs twice the space, because `as_array` copies the lines to a second file.
        let bytes_max = spare_bytes(out.parent().unwrap_or(out))? / if is_lines { 2 } else { 1 };
        Ok(Self::File { encoder, file, bytes_max, count: 0, is_lines })
    }

    fn write(&mut self, batch: RecordBatch) -> Result<(), RowsError> {
        match self {
            Self::Preview { rows, count, .. } => {
                let preview_rows = DISPLAYED_MAX.saturating_sub(*count as usize).min(batch.num_rows());
                *count += batch.num_rows() as u64;
                if preview_rows > 0 {
                    rows.push(batch.slice(0, preview_rows));
                }
                Ok(())
            }
            Self::File { encoder, file, bytes_max, count, .. } => {
                *count += batch.num_rows() as u64;
                encoder.write(&batch)?;
                if file.metadata()?.len() > *bytes_max {
                    let reason = format!(
                        "the disk has no space for the result after {count} rows; select fewer rows or columns"
                    );
                    return Err(RowsError::Refused(reason));
                }
                Ok(())
            }
        }
    }

    fn finish(self, out: &Path) -> Result<u64, RowsError> {
        match self {
            Self::Preview { mut rows, schema, count } => {
                if rows.is_empty() {
                    rows.push(RecordBatch::new_empty(schema));
                }
                let mut text = pretty_format_batches(&rows)?.to_string();
                if count as usize > DISPLAYED_MAX {
                    text += &format!(
                        "\n{count} rows, of which the first {DISPLAYED_MAX} are shown; -o csv gives all"
                    );
                }
                std::fs::write(out, text + "\n")?;
                Ok(count)
            }
            Self::File { encoder, count, is_lines, .. } => {
                encoder.finish()?;
                if is_lines {
                    as_array(out)?;
                }
                Ok(count)
            }
        }
    }
}

/// Turns lines with one object each into a JSON array.
fn as_array(path: &Path) -> Result<(), RowsError> {
    let lines = BufReader::new(File::open(path)?).lines();
    let temp_path = path.with_extension("array");
    let mut out = BufWriter::new(File::create(&temp_path)?);
    let mut separator = "[";
    for line in lines {
        write!(out, "{separator}{}", line?)?;
        separator = ",\n";
    }
    writeln!(out, "{}]", if separator == "[" { "[" } else { "" })?;
    out.into_inner().map_err(std::io::IntoInnerError::into_error)?;
    Ok(std::fs::rename(temp_path, path)?)
}

#[cfg(test)]
mod tests {
    use starling_rows::model::Element;
    use starling_rows::sink::RunKey;

    use super::*;
    use crate::tables::LoggedValue;
    use crate::tables::requests::tests::{one, singles, text};

    #[tokio::test(flavor = "multi_thread")]
    async fn nodes_that_first_recorded_different_types_are_queried_together() {
        let integer = |name: &str, shape: &[usize], number: i64| LoggedValue {
            element: Element::Int64,
            raw: number.to_le_bytes().to_vec().into(),
            ..singles(name, 0, shape, &[])
        };
        let mut first = one("A", 1, vec![singles("age", 0, &[1], &[41.5])]);
        first.parameters = vec![integer("account", &[], 17)];
        let mut second = one("B", 1, vec![integer("age", &[1], 7)]);
        second.parameters = vec![text("account", &[], "a-17")];

        // The third request had no parameters.
        let third = one("C", 1, vec![singles("age", 0, &[1], &[3.5])]);
        let folder = tempfile::tempdir().unwrap();
        let mut tables = Vec::new();
        for recorded in [first, second, third] {
            let address = folder.path().join(&recorded.decision).display().to_string();
            let segment = RunKey { job: "node".to_owned(), number: 1 };
            let rows = InferenceLogRows::Predictions(vec![recorded]);
            InferenceLogTable::at(&address).unwrap().append(&segment, rows).await.unwrap();
            tables.push(address);
        }

        let out = folder.path().join("out.csv");
        for _ in 0..2 {
            tables.reverse();
            let recordings = [LoggedTables { model: "churn".into(), tables: tables.clone() }];
            for (sql, expected) in [
                (
                    "SELECT decision, parameters.account, parameters.account_text FROM churn ORDER BY decision",
                    "decision,account,account_text\nA,17,\nB,,a-17\nC,,\n",
                ),
                ("SELECT inputs.* FROM churn ORDER BY decision", "age\n41.5\n7.0\n3.5\n"),
                ("SELECT decision FROM churn WHERE parameters.account = 17", "decision\nA\n"),
                ("SELECT count(*) AS count FROM predictions", "count\n3\n"),
            ] {
                write_query_result(sql, &recordings, &ExtraTables::default(), Some(SinkFormat::Csv), &out)
                    .await
                    .unwrap();
                assert_eq!(std::fs::read_to_string(&out).unwrap(), expected, "{sql}");
            }

            let sql =
                "SELECT time, decision, epoch AS since, propensity, epoch > 1 AS later, inputs FROM churn";
            let answered =
                write_query_result(sql, &recordings, &ExtraTables::default(), None, &out).await.unwrap();

            let columns = [
                ("time", "timestamp"),
                ("decision", "text"),
                ("since", "integer"),
                ("propensity", "number"),
                ("later", "boolean"),
                ("inputs", "other"),
            ];
            let columns = columns.map(|(name, datatype)| (name.to_owned(), datatype.to_owned())).to_vec();

            assert_eq!(answered, QuerySummary { rows: 3, columns, notes: Vec::new() });
        }
    }

    #[test]
    fn a_join_with_labels_opens_only_its_models_if_it_drops_all_other_labels() {
        let recordings =
            ["m", "n", "events"].map(|model| LoggedTables { model: model.into(), tables: Vec::new() });
        for (from, expected) in [
            ("m JOIN labels USING (decision)", Some("m")),
            ("labels l JOIN m ON m.decision = l.decision AND l.value > 0", Some("m")),
            ("m p LEFT JOIN labels l ON p.decision = l.decision, n", Some("m n")),
            ("labels LEFT JOIN m USING (decision)", None),
            ("m FULL JOIN labels USING (decision)", None),
            ("m JOIN labels USING (time)", None),
            ("m JOIN labels l ON m.decision = l.decision OR l.value > 0", None),
            ("labels WHERE decision NOT IN (SELECT decision FROM m)", None),
            ("m JOIN labels USING (decision) UNION SELECT 1 FROM labels", None),
            ("m JOIN labels USING (decision), predictions", None),
            ("events JOIN labels USING (decision)", None),
            ("(WITH m AS (SELECT * FROM feedback) SELECT 1 FROM m JOIN labels USING (decision))", None),
        ] {
            let models = models_of_label_joins(&format!("SELECT 1 FROM {from}"), LABELS, &recordings);
            assert_eq!(models.map(|models| models.join(" ")).as_deref(), expected, "{from}");
        }
    }
}
