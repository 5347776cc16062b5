//! `config.json` of a model: its kind, its size, and the names of its labels.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// Number of labels where neither they nor their number are given.
const LABELS_DEFAULT: usize = 2;
/// Numbers beyond these limits are mistakes, and would take memory.
const LABELS_MAX: usize = 1 << 16;
pub(super) const POSITIONS_MAX: usize = 1 << 16;

/// The fields that are read here. DistilBERT has other names for some of them.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct ModelConfig {
    pub architectures: Option<Vec<String>>,
    pub model_type: Option<String>,
    pub transformers_version: Option<String>,
    pub tokenizer_class: Option<String>,
    pub type_vocab_size: Option<usize>,
    pub vocab_size: Option<usize>,
    pub pad_token_id: Option<i64>,
    pub max_position_embeddings: Option<usize>,
    pub hidden_size: Option<usize>,
    pub dim: Option<usize>,
    pub num_hidden_layers: Option<usize>,
    pub n_layers: Option<usize>,
    pub num_attention_heads: Option<usize>,
    pub n_heads: Option<usize>,
    pub hidden_act: Option<String>,
    pub activation: Option<String>,
    pub layer_norm_eps: Option<f32>,
    pub position_embedding_type: Option<String>,
    pub relative_attention_num_buckets: Option<usize>,
    pub id2label: Option<BTreeMap<usize, String>>,
    pub num_labels: Option<usize>,
    pub problem_type: Option<String>,
    pub sbert_ce_default_activation_function: Option<String>,
    pub sentence_transformers: Option<CrossEncoderConfig>,
    rope_theta: Option<Value>,
    rope_parameters: Option<Value>,
    global_rope_theta: Option<Value>,
    rotary_emb_base: Option<Value>,
    position_biased_input: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct CrossEncoderConfig {
    pub activation_fn: Option<String>,
    pub version: Option<String>,
}

impl ModelConfig {
    /// Whether the model was saved from a class such as `BertForSequenceClassification`.
    pub(super) fn is_classifier(&self) -> bool {
        let class = self.architectures.as_ref().and_then(|all| all.first());
        class.is_some_and(|class| class.ends_with("ForSequenceClassification"))
    }

    /// The hidden size: the length of the encoder's vector for each token.
    pub(super) fn width(&self) -> Option<usize> {
        self.hidden_size.or(self.dim)
    }

    /// Maximum number of tokens that the encoder has positions for.
    pub(super) fn positions(&self) -> Option<usize> {
        let tokens = |positions: usize| positions.saturating_sub(self.first_position()).min(POSITIONS_MAX);
        self.max_position_embeddings.map(tokens)
    }

    /// Whether the encoder looks positions up in a table. Rotary and relative positions have no upper limit.
    pub(super) fn has_position_table(&self) -> bool {
        let rotary =
            [&self.rope_theta, &self.rope_parameters, &self.global_rope_theta, &self.rotary_emb_base];
        rotary.iter().all(|field| field.is_none()) && self.position_biased_input != Some(false)
    }

    /// The id of the padding token, if the encoder gives that token no position. Positions then begin at this id + 1.
    pub(super) fn unpositioned_token(&self) -> Option<i64> {
        match self.model_type.as_deref() {
            Some("roberta" | "xlm-roberta" | "camembert") => Some(self.pad_token_id.unwrap_or(1).max(0)),
            Some("mpnet") => Some(1),
            _ => None,
        }
    }

    pub(super) fn first_position(&self) -> usize {
        self.unpositioned_token().map_or(0, |id| id as usize + 1)
    }

    /// Labels of a classifier, in the order of its scores.
    pub(super) fn labels(&self) -> Vec<String> {
        match &self.id2label {
            Some(labels) => labels.values().cloned().collect(),
            None => {
                let count = self.num_labels.unwrap_or(LABELS_DEFAULT).min(LABELS_MAX);
                (0..count).map(|number| format!("LABEL_{number}")).collect()
            }
        }
    }
}
