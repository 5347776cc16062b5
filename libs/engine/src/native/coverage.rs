//! Generates test rows that cover the branches of a plan (a compiled Python model) with expressions. Its errors
//! (refusals) and comparisons can depend on several inputs, so the plan itself is run to find rows that reach them.
//!
//! [`Choices`] holds the candidate values of one input column. Its `gap` is the column's missing value, and its
//! `limits` are boundary values.

use std::collections::HashSet;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use starling_trees::plan::{BranchCoverage, Plan, RefusalSite, Value};

use super::test_rows::{Choices, Row};

/// Rows that the plan runs at once. A refused block is bisected to find the rows that cause the refusal.
const BLOCK_ROWS: usize = 64;
/// Work limit for one call of `search` or `remove_refused_values`, in cells: rows times all of the plan's columns.
const CELLS_MAX: usize = 1 << 25;
/// Maximum number of rows that one search tries.
const SEARCH_ROWS_MAX: usize = 32_768;
/// A search may end after this many rows without a new outcome of a comparison.
const NO_PROGRESS_ROWS: usize = 4_096;
const OWN_CODE_NO_PROGRESS_ROWS: usize = 512;
const SELECTED_ROWS_MAX: usize = 2_048;
const REFUSALS_MAX: usize = 256;
/// Number of different rows in which a value is tried before it counts as refused.
const ATTEMPTS: usize = 4;
/// One in so many rows is made from a row of the sample.
const SAMPLE_EVERY: usize = 4;
const SINGLE_ROWS_MAX: usize = 128;
/// Number of rows that each generated table contributes to [`Coverage::single_request_rows`].
const SINGLE_ROWS_PER_TABLE: usize = 8;

pub(super) struct Coverage<'a> {
    plan: &'a Plan,
    /// The rows of the sample that the plan accepts. There is at least one.
    sample: Vec<Row<'a>>,
    random: SmallRng,
    /// The work so far, in the unit of [`CELLS_MAX`].
    cells: usize,
    seen_refusals: HashSet<RefusalSite>,
    /// The first row that has reached each refusal.
    pub refused: Vec<Row<'a>>,
    /// The conditions that no search has made both true and false, each as the index of the column with its result.
    pub one_sided: Vec<usize>,
    /// Candidates for [`Self::single_request_rows`].
    notable: Vec<Row<'a>>,
}

impl<'a> Coverage<'a> {
    /// `None` if the plan accepts no row of the sample.
    pub(super) fn new(plan: &'a Plan, sample: &[Row<'a>]) -> Option<Self> {
        let mut coverage = Self {
            plan,
            sample: Vec::new(),
            random: SmallRng::seed_from_u64(1),
            cells: 0,
            seen_refusals: HashSet::new(),
            refused: Vec::new(),
            one_sided: BranchCoverage::new(plan).one_sided(),
            notable: Vec::new(),
        };
        let accepted = sample.iter().zip(coverage.accepts(sample)).filter(|(_, is_accepted)| *is_accepted);
        coverage.sample = accepted.map(|(row, _)| row.clone()).collect();
        (!coverage.sample.is_empty()).then_some(coverage)
    }

    /// Removes the values that an expression refuses. Otherwise few rows of a wide table would be accepted.
    pub(super) fn remove_refused_values(&mut self, columns: &mut [Choices<'a>]) {
        let cells_max = self.cells + CELLS_MAX;
        for (column, choices) in columns.iter_mut().enumerate() {
            let mut gap = Vec::from_iter(choices.gap);
            for values in [&mut gap, &mut choices.rare, &mut choices.limits] {
                choices.refused.extend(self.remove_refused(column, values, cells_max));
            }
            choices.gap = gap.pop();
        }
        for (column, choices) in columns.iter_mut().enumerate() {
            for values in [&mut choices.categories, &mut choices.usual] {
                choices.refused.extend(self.remove_refused(column, values, cells_max).into_iter().take(2));
            }
            choices.usual.extend(self.sample.iter().take(BLOCK_ROWS).map(|row| row[column]));
        }
    }

    /// Returns the removed values. Values that cannot be tested within the work limit stay.
    fn remove_refused(
        &mut self,
        column: usize,
        values: &mut Vec<Value<'a>>,
        cells_max: usize,
    ) -> Vec<Value<'a>> {
        // Every value starts as refused, and moves back to `values` once some row of the sample is accepted with it.
        let mut refused = std::mem::take(values);
        for base in (0..self.sample.len()).step_by(self.sample.len().div_ceil(ATTEMPTS)) {
            for block in std::mem::take(&mut refused).chunks(BLOCK_ROWS) {
                if self.cells > cells_max {
                    values.extend(block);
                    continue;
                }
                let rows: Vec<_> =
                    block.iter().map(|value| with_cell(&self.sample[base], column, *value)).collect();
                for (value, is_accepted) in block.iter().zip(self.accepts(&rows)) {
                    if is_accepted { values.push(*value) } else { refused.push(*value) }
                }
            }
        }
        refused
    }

    /// Generates an accepted row for each of these row numbers, or none if several attempts are refused.
    pub(super) fn table(&mut self, columns: &[Choices<'a>], mut row_numbers: Vec<usize>) -> Vec<Row<'a>> {
        let categories_max = columns.iter().map(|it| it.categories.len()).max().unwrap_or(0);
        let mut table = Vec::new();
        for _ in 0..ATTEMPTS {
            // The first `categories_max` rows go through the categories. Some later rows vary the sample instead.
            let draw = |number: &usize| {
                if *number >= categories_max && number % SAMPLE_EVERY == 1 {
                    varied_row(&self.sample, columns, &mut self.random)
                } else {
                    Choices::draw_row(columns, *number, &mut self.random)
                }
            };
            let rows: Vec<_> = row_numbers.iter().map(draw).collect();
            let are_accepted = self.accepts(&rows);
            for ((number, row), is_accepted) in
                std::mem::take(&mut row_numbers).into_iter().zip(rows).zip(are_accepted)
            {
                if is_accepted { table.push(row) } else { row_numbers.push(number) }
            }
        }
        self.notable.extend(table.iter().rev().take(SINGLE_ROWS_PER_TABLE).cloned());
        table
    }

    /// Finds rows that make each comparison true and false. Most rows that it tries are variations of earlier finds,
    /// which leads into nested conditions. A row that enters a new branch is tried with each limit (boundary value)
    /// of each input.
    pub(super) fn search(&mut self, columns: &[Choices<'a>]) -> Vec<Row<'a>> {
        if !self.plan.has_comparisons() {
            return Vec::new();
        }

        let mut limits = Vec::new();
        for (column, choices) in columns.iter().enumerate() {
            limits.extend(choices.limits.iter().map(|limit| (column, *limit)));
        }

        let mut branch_coverage = BranchCoverage::new(self.plan);
        let cells_max = self.cells + CELLS_MAX;
        let mut tried_limits = 0;
        let mut last_progress = 0;
        for rows_tried in (0..SEARCH_ROWS_MAX).step_by(BLOCK_ROWS) {
            let progress_before = tried_limits + branch_coverage.selected.len();
            let draw = |index: usize| match index % SAMPLE_EVERY {
                _ if branch_coverage.selected.is_empty() => {
                    varied_row(&self.sample, columns, &mut self.random)
                }
                // The row number `usize::MAX` is past the rows with fixed categories, so all values are random.
                0 => Choices::draw_row(columns, usize::MAX, &mut self.random),
                // Try the next combination of a row that entered a new branch and a limit.
                1 | 2 if tried_limits < limits.len() * branch_coverage.entering.len() => {
                    let base =
                        &branch_coverage.selected[branch_coverage.entering[tried_limits / limits.len()]];
                    let (column, limit) = limits[tried_limits % limits.len()];
                    tried_limits += 1;
                    with_cell(base, column, limit)
                }
                1 => varied_row(&self.sample, columns, &mut self.random),
                _ => varied_row(&branch_coverage.selected, columns, &mut self.random),
            };
            let rows: Vec<_> = (0..BLOCK_ROWS).map(draw).collect();

            self.bisect(&rows, &mut |rows| branch_coverage.select(rows));
            if tried_limits + branch_coverage.selected.len() > progress_before {
                last_progress = rows_tried;
            }

            let is_exhausted = match &self.plan.own_code {
                // Custom code has many guards with a branch that no accepted row can take, so only the conditions in
                // `code.branches` must have been seen from both sides.
                Some(code) => {
                    rows_tried - last_progress == OWN_CODE_NO_PROGRESS_ROWS
                        && branch_coverage
                            .one_sided()
                            .iter()
                            .all(|column| code.branches.iter().all(|(it, _)| it != column))
                }
                None => {
                    rows_tried - last_progress == NO_PROGRESS_ROWS && branch_coverage.one_sided().is_empty()
                }
            };
            if is_exhausted || branch_coverage.selected.len() >= SELECTED_ROWS_MAX || self.cells > cells_max {
                break;
            }
        }

        let one_sided = branch_coverage.one_sided();
        self.one_sided.retain(|column| one_sided.binary_search(column).is_ok());
        self.notable
            .extend(branch_coverage.selected.sample(&mut self.random, SINGLE_ROWS_PER_TABLE).cloned());
        branch_coverage.selected
    }

    /// Rows that must also be tested alone, because pandas may infer other column types from one row than from many.
    pub(super) fn single_request_rows(&self, columns: &[Choices<'a>]) -> Vec<Row<'a>> {
        let with_gap =
            |(column, choices): (usize, &Choices<'a>)| Some(with_cell(&self.sample[0], column, choices.gap?));
        columns
            .iter()
            .enumerate()
            .filter_map(with_gap)
            .chain(self.notable.iter().cloned())
            .take(SINGLE_ROWS_MAX)
            .collect()
    }

    fn accepts(&mut self, rows: &[Row<'a>]) -> Vec<bool> {
        let plan = self.plan;
        rows.chunks(BLOCK_ROWS).flat_map(|rows| self.bisect(rows, &mut |rows| plan.try_rows(rows))).collect()
    }

    /// Returns for each row whether `run` accepts it, and records new refusals.
    fn bisect(
        &mut self,
        rows: &[Row<'a>],
        run: &mut impl FnMut(&[Row<'a>]) -> Result<(), RefusalSite>,
    ) -> Vec<bool> {
        self.cells += rows.len() * self.plan.all_columns();
        let Err(site) = run(rows) else { return vec![true; rows.len()] };
        if let [row] = rows {
            if self.refused.len() < REFUSALS_MAX && self.seen_refusals.insert(site) {
                self.refused.push(row.clone());
            }
            return vec![false];
        }
        let (left, right) = rows.split_at(rows.len() / 2);
        [self.bisect(left, run), self.bisect(right, run)].concat()
    }
}

fn with_cell<'a>(row: &[Value<'a>], column: usize, value: Value<'a>) -> Row<'a> {
    let mut row = row.to_vec();
    row[column] = value;
    row
}

/// One of `rows` with one or two cells replaced. A few get a value that was refused, which other cells may allow.
fn varied_row<'a>(rows: &[Row<'a>], columns: &[Choices<'a>], random: &mut SmallRng) -> Row<'a> {
    let mut row = rows[random.random_range(0..rows.len())].clone();
    for _ in 0..random.random_range(1..=2) {
        let column = random.random_range(0..columns.len());
        let refused = if random.random_ratio(1, 32) { columns[column].refused.choose(random) } else { None };
        row[column] =
            refused.copied().unwrap_or_else(|| columns[column].draw(usize::MAX, columns.len(), random));
    }
    row
}

#[cfg(test)]
mod tests {
    use serde_json::{Value as Json, json};
    use starling_domain::models::{DataType, TensorSpec};
    use starling_trees::plan::{Column, Container, PlanFile};

    use super::*;
    use crate::native::model::float_column;
    use crate::native::test_rows::{self, TestRows};
    use crate::tensor::check::{CheckedRequest, InputData};

    const INPUTS: usize = 4;
    const BINARY: [&str; 12] = [
        "add",
        "subtract",
        "multiply",
        "divide",
        "less",
        "less_equal",
        "greater",
        "greater_equal",
        "equal",
        "not_equal",
        "and",
        "or",
    ];

    fn column(index: usize) -> Json {
        json!({ "block": { "source": { "number": index }, "ops": [] } })
    }

    fn constant(number: f64) -> Json {
        json!({ "constant": number.to_string() })
    }

    /// The inputs are debt, income, age and a code. The second rule applies only to one code and a narrow range of ages.
    fn sound_expressions() -> Vec<Json> {
        let expressions = [
            (json!("divide"), vec![column(0), column(1)]),
            (json!("greater"), vec![column(4), constant(0.43)]),
            (json!("multiply"), vec![column(2), constant(12.0)]),
            (json!("greater_equal"), vec![column(6), constant(780.0)]),
            (json!("less"), vec![column(2), constant(67.0)]),
            (json!("and"), vec![column(7), column(8)]),
            (json!("equal"), vec![column(3), constant(4_711.0)]),
            (json!("subtract"), vec![constant(9_000.0), column(1)]),
            (json!({ "bin": ["-250.0", "1250.0"] }), vec![column(11)]),
            (json!("where"), vec![column(10), column(12), constant(5.0)]),
            (json!("where"), vec![column(9), column(13), column(5)]),
        ];
        expressions
            .map(|(operation, operands)| json!({ "operation": operation, "operands": operands }))
            .to_vec()
    }

    /// Its only output is the last column, and it refuses a ratio that is not finite.
    fn plan_of(expressions: &[Json]) -> PlanFile {
        let added = Vec::from_iter(expressions.iter().map(|it| json!({ "expression": it })));
        let header = json!({
            "library": "scikit-learn", "columns": INPUTS, "lookups": [], "added": added, "outputs": [],
            "checked": [{ "source": { "number": 4 }, "ops": ["refuse_infinite", "refuse_gap"] }],
            "members": [{ "features": [column(INPUTS + added.len() - 1)["block"]], "predictor": "features", "steps": [] }],
        });
        PlanFile::read(&Container { magic: b"STARPLAN", format: 3 }.join(header.to_string().as_bytes(), &[]))
            .unwrap()
    }

    fn rows_for(file: &PlanFile) -> Option<TestRows> {
        let shape = vec![-1, INPUTS as i64];
        let inputs = [TensorSpec { name: "x".into(), data_type: DataType::Fp64, shape, optional: false }];
        let sample = test_rows::request(&inputs, &[[300.0, 2_000.0, 31.0, 12.0].map(Value::Number).to_vec()]);
        test_rows::draw(&inputs, &file.plan, &file.probes(), &sample, false, crate::native::Comparison::Close)
    }

    /// `None` if the request is refused.
    fn scores(file: &PlanFile, request: &CheckedRequest) -> Option<Vec<f64>> {
        let InputData::Raw(raw) = &request.inputs[0].data else { panic!("floats are raw") };
        let columns = Vec::from_iter(
            (0..INPUTS).map(|at| Column::Numbers(float_column(DataType::Fp64, raw, at, INPUTS))),
        );
        let mut scores = Vec::new();
        file.plan.score(&columns, 0..request.rows, &mut scores).ok().map(|()| scores)
    }

    /// The rows are sampled for the plan under test, as in a push. The sound plan has the role of Python.
    fn passes_check(expressions: &[Json]) -> bool {
        let tested = plan_of(expressions);
        let sound = plan_of(&sound_expressions());
        let agree = |request: &CheckedRequest| match (scores(&tested, request), scores(&sound, request)) {
            (Some(found), Some(expected)) => {
                found.iter().zip(expected).all(|(one, other)| (one - other).abs() < 1e-6)
            }
            (found, expected) => found == expected,
        };
        rows_for(&tested)
            .is_some_and(|rows| rows.accepted.iter().chain(&rows.covering).chain(&rows.refused).all(agree))
    }

    fn changes_of(expression: &Json) -> Vec<(String, Json)> {
        let mut changes = Vec::new();
        let operation = &expression["operation"];
        if BINARY.iter().any(|name| operation == name) {
            // The product of two conditions is their `and`.
            let is_other = |name: &&str| operation != name && !(operation == "and" && *name == "multiply");
            changes.extend(
                BINARY.into_iter().filter(is_other).map(|name| ("/operation".to_owned(), json!(name))),
            );
        }
        for index in 0..3 {
            for path in [format!("/operands/{index}/constant"), format!("/operation/bin/{index}")] {
                let Some(text) = expression.pointer(&path).and_then(Json::as_str) else { continue };
                let number: f64 = text.parse().unwrap();
                changes.extend(
                    [0.999, 1.001].map(|factor| (path.clone(), json!((number * factor).to_string()))),
                );
            }
            let path = format!("/operands/{index}/block/source/number");
            if let Some(column) = expression.pointer(&path).and_then(Json::as_u64) {
                changes.push((path, json!(column.abs_diff(1))));
            }
        }
        changes
    }

    #[test]
    fn a_plan_with_another_operation_constant_or_operand_fails_its_check() {
        assert!(passes_check(&sound_expressions()));
        let mut unnoticed = Vec::new();
        for (index, expression) in sound_expressions().iter().enumerate() {
            for (path, value) in changes_of(expression) {
                let mut changed = sound_expressions();
                *changed[index].pointer_mut(&path).unwrap() = value;
                unnoticed.extend(passes_check(&changed).then(|| changed[index].to_string()));
            }
        }
        assert!(unnoticed.is_empty(), "{unnoticed:#?}");
    }

    #[test]
    fn rows_that_only_an_expression_refuses_are_tried_alone() {
        let file = plan_of(&sound_expressions());
        let rows = rows_for(&file).unwrap();
        assert!(rows.accepted.iter().all(|request| scores(&file, request).is_some()));
        assert!(rows.accepted.iter().map(|request| request.rows).sum::<usize>() > 4_000);
        let has_no_income = |request: &CheckedRequest| matches!(&request.inputs[0].data, InputData::Raw(raw) if raw[8..16] == [0; 8]);
        assert!(
            rows.refused.iter().all(|request| request.rows == 1) && rows.refused.iter().any(has_no_income)
        );
    }
}
