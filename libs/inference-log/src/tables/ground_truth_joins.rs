//! Keeps a join with `ground_truth` within the memory of a query. A hash join holds one side in memory, and cannot
//! spill to disk. DataFusion chooses that side by its number of rows, but a row of the log may be a thousand times as
//! large as a label.

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::datasource::physical_plan::FileScanConfig;
use datafusion::datasource::source::DataSourceExec;
use datafusion::error::Result;
use datafusion::execution::{SessionState, SessionStateBuilder};
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::joins::{HashJoinExec, PartitionMode};
use starling_rows::memory;

use crate::quality::logged::ground_truth::PREDICTED_AT;

/// The memory of a hash join for one row of `ground_truth`, with all of its columns.
const HASHED_ROW_BYTES: u64 = 256;
/// With more labels, a filter that looks up each logged row before the join costs more than it saves.
const FILTERING_ROWS_MAX: u64 = 100_000;

/// Returns the session for a query whose `ground_truth` has this many rows.
pub(super) fn plan_for(mut state: SessionState, rows: u64) -> SessionState {
    if rows.saturating_mul(HASHED_ROW_BYTES) > memory::for_queries() as u64 {
        // A merge join is slower, but spills. DataFusion plans it only for several partitions.
        let options = state.config_mut().options_mut();
        options.optimizer.prefer_hash_join = false;
        options.execution.target_partitions = options.execution.target_partitions.max(2);
        return state;
    }

    state.config_mut().options_mut().optimizer.enable_join_dynamic_filter_pushdown =
        rows <= FILTERING_ROWS_MAX;

    // The sides of a join can be swapped only before later rules have repartitioned them.
    let mut rules = state.physical_optimizers().to_vec();
    let Some(selection) = rules.iter().position(|rule| rule.name() == "join_selection") else { return state };
    rules.insert(selection + 1, Arc::new(HashLabels));
    SessionStateBuilder::new_from_existing(state).with_physical_optimizer_rules(rules).build()
}

/// Makes `ground_truth` the left side of its hash joins, which is the one in memory.
#[derive(Debug)]
struct HashLabels;

impl PhysicalOptimizerRule for HashLabels {
    fn optimize(&self, plan: Arc<dyn ExecutionPlan>, _: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
        let swapped = plan.transform_up(|plan| {
            if let Some(join) = plan.downcast_ref::<HashJoinExec>()
                && join.join_type().supports_swap()
                && !join.null_aware
                && reads_only_labels(join.right())
            {
                return join.swap_inputs(PartitionMode::CollectLeft).map(Transformed::yes);
            }
            Ok(Transformed::no(plan))
        })?;
        Ok(swapped.data)
    }

    fn name(&self) -> &str {
        "hash_labels"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

fn reads_only_labels(plan: &Arc<dyn ExecutionPlan>) -> bool {
    if let [input] = plan.children()[..] {
        return reads_only_labels(input);
    }
    let scan = plan.downcast_ref::<DataSourceExec>();
    let files = scan.and_then(|scan| scan.data_source().downcast_ref::<FileScanConfig>());
    files.is_some_and(|files| files.file_schema().index_of(PREDICTED_AT).is_ok())
}
