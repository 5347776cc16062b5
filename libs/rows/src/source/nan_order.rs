//! Sorts a computed NaN, such as 0 / 0, above all numbers, as PostgreSQL and DuckDB do.
//!
//! DataFusion sorts a NaN by its sign, which depends on the processor.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, make_array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type};
use datafusion::common::DFSchema;
use datafusion::common::tree_node::{Transformed, TreeNode};
use datafusion::error::Result;
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, ColumnarValue, Expr, ExprSchemable, LogicalPlan, Operator,
    ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use datafusion::prelude::DataFrame;

use super::sql_rewrite::rewrite_expressions;

/// The name of the function that turns a NaN from the inference log into NULL.
pub const NAN_AS_NULL: &str = "nan_as_null";
const SORTING_FUNCTIONS: &[&str] =
    &["min", "max", "median", "percentile_cont", "least", "greatest", "array_sort", "array_min", "array_max"];

pub(super) fn rewrite_rows(rows: DataFrame) -> Result<DataFrame> {
    let (session, plan) = rows.into_parts();
    Ok(DataFrame::new(session, rewrite_plan(plan)?))
}

/// The query's columns keep their names.
pub fn rewrite_plan(plan: LogicalPlan) -> Result<LogicalPlan> {
    let rewritten = plan.transform_up_with_subqueries(|plan| {
        // `DISTINCT ON` holds its own `ORDER BY`.
        let is_sort = matches!(plan, LogicalPlan::Sort(_) | LogicalPlan::Distinct(_));
        rewrite_expressions(plan, |expr, schema| rewrite(expr, schema, is_sort))
    })?;
    Ok(rewritten.data)
}

/// Whether this is `<`, `<=`, `>`, `>=` or `BETWEEN`.
pub fn is_range_condition(expr: &Expr) -> bool {
    match expr {
        Expr::BinaryExpr(binary) => {
            matches!(binary.op, Operator::Lt | Operator::LtEq | Operator::Gt | Operator::GtEq)
        }
        other => matches!(other, Expr::Between(_)),
    }
}

/// Applies `positive_nan`, which clears the sign of a NaN, to each float that is sorted or compared. It changes no
/// other value, so it is simply applied to all float operands of such an expression.
fn rewrite(expr: Expr, schema: &DFSchema, is_sort_key: bool) -> Result<Transformed<Expr>> {
    let rewritten = expr.transform_up(|expr| {
        if !sorts_operands(&expr) {
            return Ok(Transformed::no(expr));
        }
        let mut wrapped = expr.map_children(|operand| wrap(operand, schema))?;
        if let Expr::AggregateFunction(call) = &mut wrapped.data
            && matches!(call.func.name(), "min" | "max")
            && call.params.args.iter().any(|argument| has_floats(argument, schema))
        {
            wrapped.transformed = true;
            call.func = Arc::new(AggregateUDF::from(MinOrMax(Arc::clone(&call.func))));
        }
        Ok(wrapped)
    })?;
    if is_sort_key { rewritten.transform_data(|key| wrap(key, schema)) } else { Ok(rewritten) }
}

fn sorts_operands(expr: &Expr) -> bool {
    let sorts = |name: &str| SORTING_FUNCTIONS.contains(&name);
    match expr {
        Expr::ScalarFunction(call) => sorts(call.name()),
        Expr::AggregateFunction(call) => sorts(call.func.name()) || !call.params.order_by.is_empty(),
        // Functions that share a window must keep equal sort keys, so all of them change.
        Expr::WindowFunction(_) => true,
        other => is_range_condition(other),
    }
}

fn wrap(expr: Expr, schema: &DFSchema) -> Result<Transformed<Expr>> {
    if matches!(expr, Expr::Alias(_)) {
        return expr.map_children(|named| wrap(named, schema));
    }
    if is_never_nan(&expr) || !has_floats(&expr, schema) {
        return Ok(Transformed::no(expr));
    }
    let function = ScalarUDF::from(PositiveNan(Signature::any(1, Volatility::Immutable)));
    Ok(Transformed::yes(function.call(vec![expr])))
}

fn has_floats(expr: &Expr, schema: &DFSchema) -> bool {
    expr.get_type(schema).is_ok_and(|data_type| is_float_or_list_of_floats(&data_type))
}

fn is_float_or_list_of_floats(data_type: &DataType) -> bool {
    match data_type {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            is_float_or_list_of_floats(item.data_type())
        }
        other => other.is_floating(),
    }
}

fn is_never_nan(expr: &Expr) -> bool {
    match expr {
        Expr::ScalarFunction(call) if call.name() == "array_element" => {
            call.args.first().is_some_and(is_never_nan)
        }
        Expr::ScalarFunction(call) => call.name() == NAN_AS_NULL,
        other => matches!(other, Expr::Literal(..)),
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct PositiveNan(Signature);

impl ScalarUDFImpl for PositiveNan {
    fn name(&self) -> &str {
        "positive_nan"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        Ok(arguments[0].clone())
    }

    /// Keeps the argument's nullability, which the plan's schema has already.
    fn return_field_from_args(&self, arguments: ReturnFieldArgs<'_>) -> Result<FieldRef> {
        let argument = &arguments.arg_fields[0];
        Ok(Arc::new(Field::new(self.name(), argument.data_type().clone(), argument.is_nullable())))
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let column = arguments.args[0].to_array(arguments.number_rows)?;
        with_positive_nans(column).map(ColumnarValue::Array)
    }
}

fn with_positive_nans(column: ArrayRef) -> Result<ArrayRef> {
    // Type coercion runs after the rewrite, and may have changed the type.
    if !is_float_or_list_of_floats(column.data_type()) {
        return Ok(column);
    }
    let data = column.to_data();
    if let [items] = data.child_data() {
        let items = with_positive_nans(make_array(items.clone()))?;
        return Ok(make_array(data.into_builder().child_data(vec![items.to_data()]).build()?));
    }
    let numbers = cast(&column, &DataType::Float64)?;
    let with_positive_nan = |number: f64| if number.is_nan() { f64::NAN.abs() } else { number };
    let numbers = numbers.as_primitive::<Float64Type>().unary::<_, Float64Type>(with_positive_nan);
    Ok(cast(&numbers, column.data_type())?)
}

/// DataFusion's `min` or `max` without its fast path for `GROUP BY`. That path forgets the rows before a NaN, and
/// returns a finite number for a group that has only infinities.
#[derive(Debug, PartialEq, Eq, Hash)]
struct MinOrMax(Arc<AggregateUDF>);

impl AggregateUDFImpl for MinOrMax {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn coerce_types(&self, arguments: &[DataType]) -> Result<Vec<DataType>> {
        self.0.coerce_types(arguments)
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        self.0.return_type(arguments)
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        self.0.order_sensitivity()
    }

    fn accumulator(&self, arguments: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.0.accumulator(arguments)
    }
}
