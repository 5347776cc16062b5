//! Several tables with the same columns, read one after the other. DataFusion's own UNION fails if a query
//! needs a field that only some of them have ("UNION field 0 have different type"), so each table is planned by
//! itself.

use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::error::DataFusionError;
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::union::UnionExec;

#[derive(Debug)]
pub(super) struct JoinedTables {
    pub(super) schema: SchemaRef,
    /// Views, which apply every filter exactly.
    pub(super) tables: Vec<Arc<dyn TableProvider>>,
}

#[async_trait]
impl TableProvider for JoinedTables {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn supports_filters_pushdown(
        &self,
        filters: &[&Expr],
    ) -> Result<Vec<TableProviderFilterPushDown>, DataFusionError> {
        Ok(vec![TableProviderFilterPushDown::Exact; filters.len()])
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>, DataFusionError> {
        let mut plans = Vec::with_capacity(self.tables.len());
        for table in &self.tables {
            plans.push(table.scan(state, projection, filters, limit).await?);
        }
        UnionExec::try_new(plans)
    }
}
