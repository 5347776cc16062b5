//! Builds the SQL table `labels`: the newest label of each prediction row, from all labels that were sent.
//!
//! Labels come from two stored tables. `_feedback` has those for an entire request, including all that
//! earlier releases stored. `_labels/MODEL` has those that `_feedback` cannot describe.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::catalog::TableProvider;
use datafusion::functions::expr_fn::regexp_replace;
use datafusion::logical_expr::{Expr, JoinType, cast, ident, lit};
use datafusion::prelude::{DataFrame, SessionContext};
use datafusion::scalar::ScalarValue;
use starling_rows::RowsError;

use super::query::{LoggedTables, files_table, joined_or_empty};
use super::requests::InferenceLogRows;

/// Names of the stored tables, next to those of the models. The node's `worker_protocol` has the same names.
const FEEDBACK_TABLE: &str = "_feedback";
const LABELS_FOLDER: &str = "_labels";
const DEFINITIONS: &str = include_str!("labels.sql");
const NEWEST: &str = "SELECT * FROM labels";
/// More rows than any table has.
const ALL_ROWS: usize = 1 << 48;

/// Returns the labels of one model, with the columns of `labels`. `predictions` is the table of the model. The
/// result may contain labels whose prediction is not logged.
pub async fn for_model(
    context: &SessionContext,
    recording: &LoggedTables,
    predictions: Arc<dyn TableProvider>,
) -> Result<DataFrame, RowsError> {
    select(context, recording, predictions, NEWEST).await
}

/// For a model that ranks items, counts the labels in this period whose item was not in the labelled response.
pub(super) async fn not_served(
    context: &SessionContext,
    recording: &LoggedTables,
    predictions: Arc<dyn TableProvider>,
    period: &Range<i64>,
) -> Result<u64, RowsError> {
    let final_select =
        format!("SELECT time FROM not_served WHERE time >= {} AND time < {}", period.start, period.end);
    Ok(select(context, recording, predictions, &final_select).await?.count().await? as u64)
}

async fn select(
    context: &SessionContext,
    recording: &LoggedTables,
    predictions: Arc<dyn TableProvider>,
    final_select: &str,
) -> Result<DataFrame, RowsError> {
    let predictions = logged(&recording.model, context.read_table(predictions)?)?;
    planned(context, std::slice::from_ref(recording), predictions, final_select).await
}

/// Selects the columns by which labels are matched with a model's predictions. `decision` is the prediction id.
pub(super) fn logged(model: &str, predictions: DataFrame) -> Result<DataFrame, RowsError> {
    let columns = ["time", "decision", "row", "request_id", "outcome", "arm"].map(ident);
    let ranking_columns =
        [or_null(&predictions, "rank", DataType::Int32), or_null(&predictions, "item_key", DataType::Utf8)];
    Ok(predictions.select(Vec::from_iter(
        [lit(model).alias("model")].into_iter().chain(columns).chain(ranking_columns),
    ))?)
}

/// Selects the column with this name, or NULL if the table lacks it.
pub(super) fn or_null(rows: &DataFrame, name: &str, data_type: DataType) -> Expr {
    let is_there = rows.schema().has_column_with_unqualified_name(name);
    cast(if is_there { ident(name) } else { lit(ScalarValue::Null) }, data_type).alias(name)
}

/// Returns the table `labels`, without the labels whose prediction is not in the log. `predictions` has the
/// [`logged`] rows of all these models.
pub(super) async fn table(
    context: &SessionContext,
    recordings: &[LoggedTables],
    predictions: DataFrame,
) -> Result<Arc<dyn TableProvider>, RowsError> {
    let keys = vec![ident("decision").alias("logged_decision"), ident("row").alias("logged_row")];
    let logged = predictions.clone().select(keys)?;
    let is_logged = [ident("decision").eq(ident("logged_decision")), ident("row").eq(ident("logged_row"))];
    let labels = planned(context, recordings, predictions, NEWEST).await?;
    Ok(labels.join_on(logged, JoinType::LeftSemi, is_logged)?.into_view())
}

/// Returns a table with the columns of `labels` and no rows.
pub(super) fn empty() -> Result<Arc<dyn TableProvider>, RowsError> {
    let columns = [
        ("time", DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()))),
        ("decision", DataType::Utf8),
        ("row", DataType::Int32),
        ("model", DataType::Utf8),
        ("value", DataType::Float64),
        ("label", DataType::Utf8),
    ];
    let fields = columns.map(|(name, data_type)| Field::new(name, data_type, true));
    files_table(Vec::new(), Arc::new(Schema::new(fields.to_vec())))
}

/// Plans the query that consists of the `WITH` clause in [`DEFINITIONS`], followed by `final_select`.
async fn planned(
    context: &SessionContext,
    recordings: &[LoggedTables],
    predictions: DataFrame,
    final_select: &str,
) -> Result<DataFrame, RowsError> {
    let mut labels = Vec::new();
    let mut feedback = BTreeSet::new();
    for LoggedTables { model, tables } in recordings {
        for (folder, _) in tables.iter().filter_map(|table| table.rsplit_once('/')) {
            labels.push(format!("{folder}/{LABELS_FOLDER}/{model}"));
            feedback.insert(format!("{folder}/{FEEDBACK_TABLE}"));
        }
    }
    let labels = joined_or_empty(context, &labels, &InferenceLogRows::Labels(Vec::new()), &[]).await?;
    let labels = context.read_table(labels)?;
    let item_key = or_null(&labels, "item_key", DataType::Utf8);
    let labels = labels.with_column("item_key", item_key)?;
    let feedback = Vec::from_iter(feedback);
    let feedback = joined_or_empty(context, &feedback, &InferenceLogRows::Rewards(Vec::new()), &[]).await?;
    let feedback = from_models(context.read_table(feedback)?, recordings)?;

    let (labels, predictions) = with_integer_ids(labels, predictions).await?;

    // Each placeholder switches on a step of `labels.sql` that scans the predictions. It becomes `false` if the step
    // would find nothing.
    let names_an_item = || ident("item_key").is_not_null();
    let mut sql = [DEFINITIONS, final_select].concat();
    for (placeholder, rows, condition) in [
        ("{has_request_ids}", &labels, ident("request_id").is_not_null()),
        ("{has_row_labels}", &labels, ident("row").is_not_null().or(names_an_item())),
        ("{has_item_labels}", &labels, names_an_item()),
        ("{has_further_rows}", &predictions, ident("row").gt(lit(0_i32))),
        ("{has_ranks}", &predictions, ident("rank").is_not_null()),
    ] {
        sql = sql.replace(placeholder, &has_any(rows, condition).await?.to_string());
    }

    // These names must not collide with those of models, so another session plans the query.
    let planner = SessionContext::new();
    for (name, rows) in [("sent_labels", labels), ("sent_feedback", feedback), ("logged", predictions)] {
        planner.register_table(name, rows.into_view())?;
    }
    let plan = planner.state().create_logical_plan(&sql).await?;
    Ok(DataFrame::new(context.state(), plan))
}

/// Reads request ids as `JoinKey::from_text` does: `1030.0`, as pandas writes an id in a column with gaps, is `1030`.
async fn with_integer_ids(
    labels: DataFrame,
    predictions: DataFrame,
) -> Result<(DataFrame, DataFrame), RowsError> {
    let id = || ident("request_id");
    let has_point = || id().like(lit("%.%"));
    let is_needed = has_any(&labels, has_point()).await?
        || has_any(&labels, id().is_not_null()).await? && has_any(&predictions, has_point()).await?;
    if !is_needed {
        return Ok((labels, predictions));
    }
    let integer = || regexp_replace(id(), lit(r"^(-?(?:0|[1-9][0-9]*))\.0*$"), lit(r"\1"), None);
    Ok((labels.with_column("request_id", integer())?, predictions.with_column("request_id", integer())?))
}

/// Keeps the rows of these models, in a table that all models share.
pub(super) fn from_models(rows: DataFrame, recordings: &[LoggedTables]) -> Result<DataFrame, RowsError> {
    let models = recordings.iter().map(|recording| lit(recording.model.as_str())).collect();
    // The limit removes no rows, but stops the optimizer from pushing a caller's conditions below the filter. There
    // they would see the rows of other models, and could quote them in an error.
    Ok(rows.filter(ident("model").in_list(models, false))?.limit(0, Some(ALL_ROWS))?)
}

pub(super) async fn has_any(rows: &DataFrame, condition: Expr) -> Result<bool, RowsError> {
    Ok(rows.clone().filter(condition)?.limit(0, Some(1))?.count().await? > 0)
}
