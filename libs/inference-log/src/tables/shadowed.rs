//! Keeps the table of a model reachable if a built-in table has the same name. The name in double quotes is
//! then the model's table, and the name without quotes is the built-in one. Every query that Starling writes
//! itself quotes the name of the model.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Ident, ObjectName, Query, TableAlias, TableFactor, VisitMut, VisitorMut,
};

/// The second name of such a model's table. No model has a colon in its name.
pub(super) fn second_name(model: &str) -> String {
    format!("model:{model}")
}

/// Replaces the quoted names of `models` with their second names.
pub(super) fn resolve(statement: &mut impl VisitMut, models: Vec<&str>) {
    let _ = statement.visit(&mut Quoted { models });
}

struct Quoted<'a> {
    models: Vec<&'a str>,
}

impl VisitorMut for Quoted<'_> {
    type Break = ();

    /// A name that the query defines in `WITH` does not refer to a model.
    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        for defined in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.models.retain(|model| *model != defined.alias.name.value);
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<()> {
        if let TableFactor::Table { name, alias, .. } = table
            && let [only] = &name.0[..]
            && let Some(model) = only.as_ident().filter(|name| name.quote_style.is_some()).cloned()
            && self.models.contains(&model.value.as_str())
        {
            *name = ObjectName::from(vec![Ident::with_quote('"', second_name(&model.value))]);
            alias.get_or_insert(TableAlias { explicit: true, name: model, columns: Vec::new(), at: None });
        }
        ControlFlow::Continue(())
    }
}
