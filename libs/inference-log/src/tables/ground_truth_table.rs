//! The SQL table `ground_truth`, which is computed for each query and never stored. It is a Parquet file next to the
//! query's result. The file is written between planning and execution, when the models and the times that the query
//! needs are known.

use std::collections::HashSet;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::catalog::TableProvider;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::datasource::source_as_provider;
use datafusion::execution::context::SessionState;
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion::prelude::DataFrame;
use datafusion::scalar::ScalarValue;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast;
use starling_rows::RowsError;
use url::Url;

use super::query::{BUILT_IN, LoggedTables, files_table, planning_error};
use super::{ground_truth_joins, shadowed};
use crate::quality::logged::ground_truth::{self, LabelSources, PREDICTED_AT};

const NAME: &str = "ground_truth";
/// The name of the table if a model is called `ground_truth`.
const FALLBACK: &str = "_ground_truth";
const ALL_TIME: Range<i64> = 0..i64::MAX;

pub(super) struct GroundTruthTable<'a> {
    pub name: &'static str,
    pub provider: Arc<dyn TableProvider>,
    file: PathBuf,
    recordings: &'a [LoggedTables],
    sources: &'a LabelSources,
    /// The models whose table the statement reads, or that it compares with `model`.
    covered: Vec<LoggedTables>,
    /// Whether the statement names this table.
    is_named: bool,
}

impl<'a> GroundTruthTable<'a> {
    /// `out` is the file for the query's result, in a private folder.
    pub(super) fn new(
        recordings: &'a [LoggedTables],
        sources: &'a LabelSources,
        out: &Path,
    ) -> Result<Self, RowsError> {
        let name = if recordings.iter().any(|it| it.model == NAME) { FALLBACK } else { NAME };
        let file = std::path::absolute(out)?.with_file_name("ground_truth.parquet");
        let url =
            Url::from_file_path(&file).map_err(|()| RowsError::file(file.display(), "it has no address"))?;
        let provider = files_table(vec![url.into()], ground_truth::schema())?;
        Ok(Self { name, provider, file, recordings, sources, covered: Vec::new(), is_named: false })
    }

    /// Chooses the models to cover. If the statement reads the table `labels` instead, returns a note for each of its
    /// models whose labels are not there.
    pub(super) fn cover(
        &mut self,
        state: &SessionState,
        statement: &Statement,
        labels: &str,
    ) -> Result<Vec<String>, RowsError> {
        let tables = state.resolve_table_references(statement)?;
        let is_read = |name: &str| tables.iter().any(|table| table.table() == name);
        let compared = compared_models(statement);
        let is_covered = |recording: &&LoggedTables| {
            let model = recording.model.as_str();
            let is_shadowed = BUILT_IN.contains(&model);
            compared.contains(model)
                || if is_shadowed { is_read(&shadowed::second_name(model)) } else { is_read(model) }
        };
        self.covered = self.recordings.iter().filter(is_covered).cloned().collect();
        self.is_named = is_read(self.name);
        if self.is_named || !is_read(labels) {
            return Ok(Vec::new());
        }

        let models = if self.covered.is_empty() { self.recordings } else { &self.covered[..] };
        let note = |LoggedTables { model, .. }: &LoggedTables| {
            format!(
                "`{labels}` has only feedback, and model '{model}' takes its labels from a table; join `{}` instead",
                self.name
            )
        };
        Ok(models.iter().filter(|it| self.sources.has_table(&it.model)).map(note).collect())
    }

    /// Writes the file if the query reads it, and adds the notes of the join. Returns the query to execute.
    pub(super) async fn fill(
        &self,
        query: DataFrame,
        notes: &mut Vec<String>,
    ) -> Result<DataFrame, RowsError> {
        if !self.is_named {
            return Ok(query);
        }
        let (state, plan) = query.into_parts();
        // Execution optimizes the plan in the same way, and with the same value of `now()`.
        let Some(times) = self.scanned_times(&state.optimize(&plan).map_err(planning_error)?)? else {
            return Ok(DataFrame::new(state, plan));
        };
        if self.covered.is_empty() {
            let name = self.name;
            return Err(RowsError::Refused(format!(
                "`{name}` is computed for the logged models that a query names, and this one names none; join it with a model's table, as in `SELECT inputs.*, label FROM MODEL JOIN {name} USING (decision, row)`, or add `WHERE model = 'MODEL'`"
            )));
        }

        let (rows, own_notes) = Box::pin(self.sources.write(&self.covered, times, &self.file)).await?;
        notes.extend(own_notes);
        Ok(DataFrame::new(ground_truth_joins::plan_for(state, rows), plan))
    }

    /// A range with all times that the plan reads from this table; `None` if it does not read the table.
    fn scanned_times(&self, plan: &LogicalPlan) -> Result<Option<Range<i64>>, RowsError> {
        let mut scans = Vec::new();
        plan.apply_with_subqueries(|plan| {
            if let LogicalPlan::TableScan(scan) = plan
                && source_as_provider(&scan.source).is_ok_and(|table| Arc::ptr_eq(&table, &self.provider))
            {
                scans.push(allowed_times(&scan.filters));
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(scans.into_iter().reduce(|one, other| one.start.min(other.start)..one.end.max(other.end)))
    }
}

/// The strings that a statement compares with a column `model`, by `=` or `IN`.
fn compared_models(statement: &Statement) -> HashSet<String> {
    let statement = match statement {
        Statement::Statement(statement) => statement.as_ref(),
        Statement::Explain(explain) => return compared_models(&explain.statement),
        _ => return HashSet::new(),
    };
    let is_model = |expr: &ast::Expr| match expr {
        ast::Expr::Identifier(name) => name.value == "model",
        ast::Expr::CompoundIdentifier(parts) => parts.last().is_some_and(|name| name.value == "model"),
        _ => false,
    };
    let text = |expr: &ast::Expr| match expr {
        ast::Expr::Value(literal) => literal.value.clone().into_string(),
        _ => None,
    };

    let mut models = HashSet::new();
    let _ = ast::visit_expressions(statement, |expr| {
        match expr {
            ast::Expr::BinaryOp { left, op: ast::BinaryOperator::Eq, right }
                if is_model(left) || is_model(right) =>
            {
                models.extend(text(left).into_iter().chain(text(right)));
            }
            ast::Expr::InList { expr, list, negated: false } if is_model(expr) => {
                models.extend(list.iter().filter_map(text));
            }
            _ => {}
        }
        ControlFlow::<()>::Continue(())
    });
    models
}

/// A range with all times that pass the filters. It may have more, because the query applies the filters too.
fn allowed_times(filters: &[Expr]) -> Range<i64> {
    let mut times = ALL_TIME;
    for (operator, micros) in filters.iter().flat_map(split_conjunction).filter_map(time_comparison) {
        if matches!(operator, Operator::Eq | Operator::Gt | Operator::GtEq) {
            times.start = times.start.max(micros);
        }
        if matches!(operator, Operator::Eq | Operator::Lt | Operator::LtEq) {
            times.end = times.end.min(micros.saturating_add(1));
        }
    }
    times
}

/// Reads `predicted_at OPERATOR TIME`, with the time rounded down to microseconds. The optimizer has put the column first.
fn time_comparison(filter: &Expr) -> Option<(Operator, i64)> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = filter else { return None };
    let micros = match right.as_ref() {
        Expr::Literal(ScalarValue::TimestampMicrosecond(micros, _), _) => (*micros)?,
        Expr::Literal(ScalarValue::TimestampNanosecond(nanos, _), _) => (*nanos)?.div_euclid(1_000),
        _ => return None,
    };
    // A literal of these units may have made the planner cast the column, which keeps its values.
    let column = match left.as_ref() {
        Expr::Cast(cast) if matches!(cast.field.data_type(), DataType::Timestamp(..)) => cast.expr.as_ref(),
        other => other,
    };
    matches!(column, Expr::Column(column) if column.name == PREDICTED_AT).then_some((*op, micros))
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::SessionContext;

    use super::*;

    fn sources() -> LabelSources {
        LabelSources {
            queries: [].into(),
            refusals: [].into(),
            hash: Box::new(|_| Vec::new()),
            confine: Box::new(|| ()),
        }
    }

    #[tokio::test]
    async fn a_statement_decides_the_models_and_the_times() {
        let recordings =
            ["m", "m-eu", "events"].map(|model| LoggedTables { model: model.into(), tables: Vec::new() });
        let sources = sources();
        let mut table = GroundTruthTable::new(&recordings, &sources, Path::new("/tmp/answer")).unwrap();
        let context = SessionContext::new();
        context.register_table(NAME, Arc::clone(&table.provider)).unwrap();
        let state = context.state();
        let dialect = state.config().options().sql_parser.dialect;

        for (from, expected) in [
            ("\"m-eu\" JOIN ground_truth USING (decision)", "m-eu"),
            ("ground_truth g WHERE 'm' = g.model", "m"),
            ("ground_truth WHERE model IN ('events', 'm', 'other')", "m events"),
            ("ground_truth, events WHERE label = 'm' AND model <> 'm' AND model NOT IN ('m-eu')", ""),
            ("(WITH m AS (SELECT 1) SELECT 1 FROM m, ground_truth)", ""),
        ] {
            let statement = state.sql_to_statement(&format!("SELECT 1 FROM {from}"), &dialect).unwrap();
            table.cover(&state, &statement, "labels").unwrap();
            assert_eq!(
                Vec::from_iter(table.covered.iter().map(|it| it.model.as_str())).join(" "),
                expected,
                "{from}"
            );
        }

        for (condition, expected) in [
            ("predicted_at >= '1970-01-01T00:00:01Z'", Some(1_000_000..i64::MAX)),
            ("'1970-01-01T01:00:01+01:00' = predicted_at", Some(1_000_000..1_000_001)),
            (
                "predicted_at BETWEEN '1970-01-01T00:00:01Z' AND '1970-01-01T00:00:02Z'",
                Some(1_000_000..2_000_001),
            ),
            ("predicted_at < '1970-01-01T00:00:01Z' OR is_default", Some(ALL_TIME)),
            ("false", None),
        ] {
            let plan =
                state.create_logical_plan(&format!("SELECT label FROM {NAME} WHERE {condition}")).await;
            let plan = state.optimize(&plan.unwrap()).unwrap();
            assert_eq!(table.scanned_times(&plan).unwrap(), expected, "{condition}");
        }
    }
}
