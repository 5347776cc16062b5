//! Orders the rows of a response by their scores, and returns the best. The node that received the request does this last,
//! so engines, peers, shadows and the inference log see all rows. Pure.

use serde_json::{Map, Value};
use starling_domain::models::TensorSpec;
use starling_engine::batching::request_rows::{keep_rows, repeat_single_rows};
use starling_engine::{InferError, message_tensors};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::{InferInputTensor, InferRequestedOutputTensor};
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};

use crate::explanations::FACTORS;
use crate::parameters::COUNT_WITH;
use crate::request_schema::RequestSchema;
use crate::request_schema::ranking::RankRules;

/// A request with `false` gets all rows in its own order.
pub const RANK_PARAMETER: &str = "starling_rank";
/// Parameter of a ranked response: the position of each of its rows in the request, from 0.
pub const RANKED_ROWS_PARAMETER: &str = "starling_ranked_rows";

/// A request that is ranked.
pub(crate) struct Candidates<'a> {
    rules: &'a RankRules,
    rows: usize,
}

impl<'a> Candidates<'a> {
    /// Gives each candidate the single values of the request. `None` if it is not ranked, as the messages of streams are not.
    pub(crate) fn of(
        schema: &'a RequestSchema,
        outputs: &[TensorSpec],
        request: &mut ModelInferRequest,
    ) -> Result<Option<Self>, InferError> {
        let Some(rules) = &schema.ranking else { return Ok(None) };
        let refuse = |problem: String| Err(InferError::InvalidArgument(problem));
        match request.parameters.get(RANK_PARAMETER).and_then(|it| it.parameter_choice.as_ref()) {
            _ if request.parameters.contains_key(COUNT_WITH) => return Ok(None),
            Some(ParameterChoice::BoolParam(false)) => return Ok(None),
            None | Some(ParameterChoice::BoolParam(true)) => {}
            Some(_) => return refuse(format!("the parameter {RANK_PARAMETER} must be true or false")),
        }
        let items = request.inputs.iter().position(|input| input.name == rules.items);
        let rows = match items
            .map(|at| message_tensors::input(request, at))
            .filter(|it| it.raw.is_some())
            .map(|it| it.shape)
        {
            Some([rows] | [rows, 1]) if *rows > 0 => *rows,
            _ => {
                let (model, items) = (&request.model_name, &rules.items);
                return refuse(format!(
                    "model '{model}' ranks the items in '{items}', so a request needs that field, with one id for each candidate"
                ));
            }
        };
        let has_rows = |input: &InferInputTensor| {
            schema.input_type(&input.name).is_some_and(|(_, shape)| shape.first() == Some(&-1))
        };
        let is_uneven = |input: &&InferInputTensor| {
            has_rows(input) && input.shape.first().is_some_and(|own| ![1, rows].contains(own))
        };
        if let Some(InferInputTensor { name, shape, .. }) = request.inputs.iter().find(is_uneven) {
            return refuse(format!(
                "'{name}' has {} values for {rows} items; send one for each, or one for all",
                shape[0]
            ));
        }
        if rows > 1 {
            repeat_single_rows(request, rows as usize, has_rows)?;
        }
        let score = rules.score_in(outputs).ok().map(|score| &outputs[score.output].name);
        if let Some(name) = score
            .filter(|name| !request.outputs.is_empty() && request.outputs.iter().all(|it| it.name != **name))
        {
            request.outputs.push(InferRequestedOutputTensor { name: name.clone(), ..Default::default() });
        }
        Ok(Some(Self { rules, rows: rows as usize }))
    }

    /// Notes in the response which rows the caller gets.
    pub(crate) fn choose(
        &self,
        outputs: &[TensorSpec],
        response: &mut ModelInferResponse,
    ) -> Result<(), InferError> {
        let unranked = |why: String| {
            InferError::Internal(format!("model '{}' cannot rank the items: {why}", response.model_name))
        };
        let order = self.rules.order(outputs, response).map_err(unranked)?;
        if order.len() != self.rows {
            return Err(unranked(format!("it has {} scores for {} items", order.len(), self.rows)));
        }
        let best = Vec::from_iter(order.iter().take(self.rules.top as usize).map(usize::to_string));
        response.parameters.insert(RANKED_ROWS_PARAMETER.to_owned(), InferParameter::text(best.join(",")));
        Ok(())
    }

    /// Leaves the chosen rows, in the outputs and in their explanations. Returns them.
    pub(crate) fn cut(&self, response: &mut ModelInferResponse) -> Option<Vec<usize>> {
        let best = ranked_rows(response)?;
        keep_rows(response, self.rows, &best);
        if let Some(factors) = response.parameters.get_mut(FACTORS)
            && let Ok(mut all) =
                serde_json::from_str::<Map<String, Value>>(factors.as_text().unwrap_or_default())
            && let Some(Value::Array(rows)) = all.get_mut("rows")
        {
            *rows = best.iter().filter_map(|row| rows.get(*row).cloned()).collect();
            *factors = InferParameter::text(Value::Object(all).to_string());
        }
        Some(best)
    }
}

/// `None` if the response is not ranked.
pub fn ranked_rows(response: &ModelInferResponse) -> Option<Vec<usize>> {
    response
        .parameters
        .get(RANKED_ROWS_PARAMETER)?
        .as_text()?
        .split(',')
        .map(|row| row.parse().ok())
        .collect()
}
