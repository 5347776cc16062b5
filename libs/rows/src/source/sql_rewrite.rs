//! Changes the expressions of a query plan, and keeps the names of their columns.

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, LogicalPlan};

/// Calls `rewrite` with each expression of the plan's top node, and with the columns that the expression may read.
pub fn rewrite_expressions(
    plan: LogicalPlan,
    rewrite: impl Fn(Expr, &DFSchema) -> Result<Transformed<Expr>>,
) -> Result<Transformed<LogicalPlan>> {
    let schema = merge_schema(&plan.inputs());
    let names = NamePreserver::new(&plan);
    let with_same_name = |expr: Expr| -> Result<Transformed<Expr>> {
        let name = names.save(&expr);
        Ok(rewrite(expr, &schema)?.update_data(|expr| name.restore(expr)))
    };
    plan.map_expressions(|expr| {
        // The arguments of `grouping` must equal the grouped expressions, with their aliases.
        let is_grouping = matches!(&expr, Expr::AggregateFunction(call) if call.func.name() == "grouping");
        if is_grouping || matches!(expr, Expr::GroupingSet(_)) {
            expr.map_children(with_same_name)
        } else {
            with_same_name(expr)
        }
    })
}
