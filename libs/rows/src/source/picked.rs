//! Reads chosen columns of a table. DataFusion's planner searches all columns for each one that a query names, which
//! takes minutes for thousands, so rows without a query or a condition are read without it.

use std::sync::Arc;

use datafusion::common::Column;
use datafusion::dataframe::DataFrame;
use datafusion::datasource::source_as_provider;
use datafusion::error::DataFusionError;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::logical_expr::{Expr, FetchType, LogicalPlan, SkipType, TableScan};
use datafusion::physical_plan::execute_stream;
use datafusion::physical_plan::limit::GlobalLimitExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use futures::StreamExt;

use super::hidden_columns;

/// Returns the columns at `indexes`, which may repeat, and then those at `named`. Only the latter keep their names.
pub(super) async fn read(
    rows: DataFrame,
    indexes: &[usize],
    named: &[usize],
) -> Result<SendableRecordBatchStream, DataFusionError> {
    let Some((scan, skip, fetch)) = plain_scan(rows.logical_plan()) else {
        let column = |index: &usize| Expr::Column(Column::from_name(rows.schema().field(*index).name()));
        let numbered =
            indexes.iter().enumerate().map(|(at, index)| column(index).alias(hidden_columns::numbered(at)));
        let visible: Vec<Expr> = numbered.chain(named.iter().map(column)).collect();
        return rows.select(visible)?.execute_stream().await;
    };
    let table = source_as_provider(&scan.source)?;
    let (state, _) = rows.into_parts();
    let wanted = [indexes, named].concat();
    let mut distinct = wanted.clone();
    distinct.sort_unstable();
    distinct.dedup();
    let order: Vec<usize> =
        wanted.iter().map(|index| distinct.partition_point(|other| other < index)).collect();
    let mut plan =
        table.scan(&state, Some(&distinct), &[], fetch.map(|count| count.saturating_add(skip))).await?;
    if skip > 0 || fetch.is_some() {
        plan = Arc::new(GlobalLimitExec::new(plan, skip, fetch));
    }
    let schema = Arc::new(plan.schema().project(&order)?);
    let batches = execute_stream(plan, state.task_ctx())?.map(move |batch| Ok(batch?.project(&order)?));
    Ok(Box::pin(RecordBatchStreamAdapter::new(schema, batches)))
}

/// The scan of a plan that only reads a table, with the number of rows to skip and the most to read.
fn plain_scan(plan: &LogicalPlan) -> Option<(&TableScan, usize, Option<usize>)> {
    match plan {
        LogicalPlan::TableScan(scan) => Some((scan, 0, None)),
        LogicalPlan::Limit(limit) => match (&*limit.input, limit.get_skip_type(), limit.get_fetch_type()) {
            (LogicalPlan::TableScan(scan), Ok(SkipType::Literal(skip)), Ok(FetchType::Literal(fetch))) => {
                Some((scan, skip, fetch))
            }
            _ => None,
        },
        _ => None,
    }
}
