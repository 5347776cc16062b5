//! Lets SQL read a logged NaN as NULL. A NaN means a missing number, but sorts above all others.
//!
//! Each use of a field is wrapped in a function. A view would rebuild the entire struct, so a query of one small
//! field would also read large ones, such as images.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, ListArray, new_empty_array};
use datafusion::arrow::compute::{cast, nullif};
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::common::DFSchema;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::error::Result;
use datafusion::functions::expr_fn::coalesce;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, ExpressionPlacement, LogicalPlan, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility, lit,
};
use datafusion::prelude::DataFrame;
use starling_rows::source::float_literals::round_operands;
use starling_rows::source::nan_order::{self, NAN_AS_NULL, is_range_condition};
use starling_rows::source::sql_rewrite::rewrite_expressions;

enum Scope {
    /// A condition on one table. Fields that the table lacks have become NULL, which `isnan` must not treat as NaN.
    Condition,
    /// The filters of a query whose columns keep their NaN.
    Filters,
    /// An entire query. Holds the names of the float columns that its tables store, as opposed to computed ones.
    Query(HashSet<String>),
}

pub(super) fn parse_condition(rows: &DataFrame, sql: &str) -> Result<Expr> {
    let condition = rewrite(rows.parse_sql_expr(sql)?, rows.schema(), &Scope::Condition)?.data;
    Ok(wrap_ordered_operands(condition, rows.schema(), true)?.data)
}

/// With `keeps_nan`, a NaN becomes NULL only in filters. The result keeps it, so its rows can be replayed unchanged.
pub(super) fn rewrite_query(plan: LogicalPlan, keeps_nan: bool) -> Result<LogicalPlan> {
    let scope = if keeps_nan { Scope::Filters } else { Scope::Query(stored_float_columns(&plan)?) };
    let rewritten = plan.transform_up_with_subqueries(|plan| {
        let is_filter = matches!(plan, LogicalPlan::Filter(_));
        if keeps_nan && !is_filter {
            return Ok(Transformed::no(plan));
        }
        rewrite_expressions(plan, |expr, schema| {
            rewrite(expr, schema, &scope)?
                .transform_data(|expr| wrap_ordered_operands(expr, schema, is_filter))
        })
    })?;
    nan_order::rewrite_plan(rewritten.data)
}

fn stored_float_columns(plan: &LogicalPlan) -> Result<HashSet<String>> {
    let mut names = HashSet::new();
    plan.apply_with_subqueries(|plan| {
        if let LogicalPlan::TableScan(scan) = plan {
            let schema = scan.source.schema();
            let floats = schema.fields().iter().filter(|field| has_floats(field.data_type()));
            names.extend(floats.map(|field| field.name().clone()));
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(names)
}

/// Wraps logged floats in `nan_as_null`. The argument of `isnan` and `nanvl` is unwrapped again, because these
/// functions must see the NaN.
fn rewrite(expr: Expr, schema: &DFSchema, scope: &Scope) -> Result<Transformed<Expr>> {
    let is_float = |expr: &Expr| expr.get_type(schema).is_ok_and(|data_type| has_floats(&data_type));
    let reads_computed_float = |expr: &Expr| {
        let Scope::Query(stored) = scope else { return false };
        let mut columns = expr.column_refs().into_iter();
        columns.any(|column| !stored.contains(&column.name) && is_float(&Expr::Column(column.clone())))
    };
    expr.transform_up(|mut expr| {
        let is_logged = match &mut expr {
            Expr::ScalarFunction(call)
                if matches!(call.name(), "isnan" | "nanvl") && !call.args.is_empty() =>
            {
                let tested = unwrap_fields(call.args[0].clone())?;
                // A float column that no table stores comes from a subquery, which has turned NaN into NULL. Undo that.
                let is_from_subquery =
                    !tested.transformed && is_float(&tested.data) && reads_computed_float(&tested.data);
                call.args[0] =
                    if is_from_subquery { coalesce(vec![tested.data, lit(f32::NAN)]) } else { tested.data };
                return Ok(Transformed::yes(expr));
            }
            Expr::ScalarFunction(call) => call.name() == "get_field",
            Expr::Column(_) => matches!(scope, Scope::Filters),
            _ => return Ok(round_operands(expr, schema)),
        };
        if !is_logged || !is_float(&expr) {
            return Ok(Transformed::no(expr));
        }

        Ok(Transformed::yes(wrap(expr)))
    })
}

/// Makes a computed NaN, such as 0 / 0, NULL in `<`, `>` and `BETWEEN`. Outside a filter, only nullable operands
/// are wrapped, to keep the plan's schema valid.
fn wrap_ordered_operands(expr: Expr, schema: &DFSchema, is_filter: bool) -> Result<Transformed<Expr>> {
    expr.transform_up(|expr| {
        if !is_range_condition(&expr) {
            return Ok(Transformed::no(expr));
        }
        expr.map_children(|operand| {
            let may_be_nan = !matches!(&operand, Expr::Literal(..))
                && !matches!(&operand, Expr::ScalarFunction(call) if call.name() == NAN_AS_NULL)
                && operand.get_type(schema).is_ok_and(|data_type| data_type.is_floating());
            if may_be_nan && (is_filter || operand.nullable(schema).unwrap_or(false)) {
                Ok(Transformed::yes(wrap(operand)))
            } else {
                Ok(Transformed::no(operand))
            }
        })
    })
}

fn wrap(expr: Expr) -> Expr {
    ScalarUDF::from(NanAsNull(Signature::any(1, Volatility::Immutable))).call(vec![expr])
}

fn unwrap_fields(expr: Expr) -> Result<Transformed<Expr>> {
    expr.transform_up(|expr| {
        Ok(match expr {
            Expr::ScalarFunction(mut call) if call.name() == NAN_AS_NULL => {
                Transformed::yes(call.args.remove(0))
            }
            other => Transformed::no(other),
        })
    })
}

pub(super) fn has_floats(data_type: &DataType) -> bool {
    if let DataType::List(element) = data_type {
        has_floats(element.data_type())
    } else {
        data_type.is_floating()
    }
}

pub(super) fn nan_as_null(column: &ArrayRef) -> Result<ArrayRef> {
    if let Some(lists) = column.as_list_opt::<i32>() {
        let (element, offsets, values, nulls) = lists.clone().into_parts();
        let values = nan_as_null(&values)?;
        let element =
            Arc::unwrap_or_clone(element).with_nullable(true).with_data_type(values.data_type().clone());
        return Ok(Arc::new(ListArray::try_new(Arc::new(element), offsets, values, nulls)?));
    }
    let numbers = cast(column, &DataType::Float64)?;
    Ok(nullif(column, &BooleanArray::from_unary(numbers.as_primitive::<Float64Type>(), f64::is_nan))?)
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct NanAsNull(Signature);

impl ScalarUDFImpl for NanAsNull {
    fn name(&self) -> &str {
        NAN_AS_NULL
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        Ok(nan_as_null(&new_empty_array(&arguments[0]))?.data_type().clone())
    }

    /// Pushes this call down to the scan whenever its field access is pushed down. If only the field access moved,
    /// DataFusion could not plan a join on the call.
    fn placement(&self, arguments: &[ExpressionPlacement]) -> ExpressionPlacement {
        match arguments {
            [ExpressionPlacement::MoveTowardsLeafNodes] => ExpressionPlacement::MoveTowardsLeafNodes,
            _ => ExpressionPlacement::KeepInPlace,
        }
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        nan_as_null(&arguments.args[0].to_array(arguments.number_rows)?).map(ColumnarValue::Array)
    }
}
