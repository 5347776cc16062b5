//! The tokenizer classes of transformers, and how each changes the settings in `tokenizer.json`. transformers 4
//! takes the file and applies a few settings to it. transformers 5 takes only the vocabulary, and the class supplies
//! the rest.

use serde_json::{Value, json};

use super::folder::LibraryVersion;
use super::tokenizer_files::TokenizerConfig;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenizerClass {
    Bert,
    DistilBert,
    MpNet,
    Roberta,
    XlmRoberta,
    Deberta,
    DebertaV2,
    /// The classes for which transformers 4 reads `add_bos_token` and `add_eos_token`.
    Llama,
    /// Other classes that give no token types.
    Untyped,
    /// Classes that give token types only in transformers 4.
    Generic,
}

/// The parts of a tokenizer around its vocabulary, as `tokenizer.json` writes them.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Stages {
    pub normalizer: Value,
    pub pre_tokenizer: Value,
    /// The special tokens around a text; `None` keeps those of the file.
    pub template: Option<TokenTemplate>,
}

/// Where special tokens go around the texts `A` and `B`. The two strings of a variant, `first` and `last`, name fields
/// of `tokenizer_config.json`, such as `cls_token` and `sep_token`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum TokenTemplate {
    /// `first A last B last`, where the second text has the token type 1.
    Bert(&'static str, &'static str),
    /// `first A last last B last`.
    Roberta(&'static str, &'static str),
    /// `bos_token A eos_token`, each only if it is switched on.
    Switched { bos: bool, eos: bool },
}

impl TokenizerClass {
    /// Returns `None` for a class that tokenizes in Python code, or that is not known.
    pub(super) fn named(class: &str) -> Option<Self> {
        let name = class.strip_suffix("Fast").unwrap_or(class);
        Some(match name.strip_suffix("Tokenizer").unwrap_or(name) {
            "Bert" | "Electra" | "ConvBert" | "MobileBert" | "SqueezeBert" => Self::Bert,
            "DistilBert" => Self::DistilBert,
            "MPNet" => Self::MpNet,
            "Roberta" | "Bart" | "Longformer" => Self::Roberta,
            "XLMRoberta" | "Camembert" => Self::XlmRoberta,
            "Deberta" => Self::Deberta,
            "DebertaV2" => Self::DebertaV2,
            "Llama" | "Gemma" | "GPTNeoX" => Self::Llama,
            "Qwen2" | "GPT2" | "T5" | "MT5" | "BigBird" | "Bloom" => Self::Untyped,
            "PreTrained" | "TokenizersBackend" | "Albert" | "RemBert" => Self::Generic,
            _ => return None,
        })
    }

    /// The class of a folder that names none.
    pub(super) fn from_model_type(model_type: &str) -> Self {
        match model_type {
            "bert" | "electra" | "convbert" | "mobilebert" | "squeezebert" | "megatron-bert" | "ernie" => {
                Self::Bert
            }
            "distilbert" => Self::DistilBert,
            "mpnet" => Self::MpNet,
            "roberta" | "bart" | "longformer" => Self::Roberta,
            "xlm-roberta" | "camembert" => Self::XlmRoberta,
            "deberta" => Self::Deberta,
            "deberta-v2" => Self::DebertaV2,
            _ => Self::Generic,
        }
    }

    /// The kind of vocabulary that the class needs, as `tokenizer.json` names it; `None` for any.
    pub(super) fn algorithm(self) -> Option<&'static str> {
        match self {
            Self::Bert | Self::DistilBert | Self::MpNet => Some("WordPiece"),
            Self::Roberta | Self::Deberta => Some("BPE"),
            Self::XlmRoberta | Self::DebertaV2 => Some("Unigram"),
            Self::Llama | Self::Untyped | Self::Generic => None,
        }
    }

    pub(super) fn gives_token_types(self, (transformers_major, _): LibraryVersion) -> bool {
        matches!(self, Self::Bert | Self::Deberta | Self::DebertaV2)
            || (self == Self::Generic && transformers_major < 5)
    }

    /// The special token for a field such as `cls_token`, if the configuration does not have the field.
    pub(super) fn default_token(self, field: &str) -> Option<&'static str> {
        let (bert, roberta) = match field {
            "cls_token" | "bos_token" => ("[CLS]", "<s>"),
            "sep_token" | "eos_token" => ("[SEP]", "</s>"),
            "pad_token" => ("[PAD]", "<pad>"),
            "mask_token" => ("[MASK]", "<mask>"),
            "unk_token" if self == Self::MpNet => return Some("[UNK]"),
            "unk_token" => ("[UNK]", "<unk>"),
            _ => return None,
        };
        match self {
            Self::Bert | Self::DistilBert | Self::Deberta | Self::DebertaV2 => Some(bert),
            Self::MpNet | Self::Roberta | Self::XlmRoberta => Some(roberta),
            Self::Llama | Self::Untyped | Self::Generic => None,
        }
    }

    /// Returns the stages as transformers 4 loads them from a file.
    pub(super) fn adjust(
        self,
        mut stages: Stages,
        config: &TokenizerConfig,
        version: LibraryVersion,
    ) -> Stages {
        if self.algorithm() == Some("WordPiece") && stages.normalizer["type"] == "BertNormalizer" {
            let configured = bert_normalizer(config);
            let chinese = (self != Self::MpNet).then_some("handle_chinese_chars");
            for option in ["lowercase", "strip_accents"].into_iter().chain(chinese) {
                stages.normalizer[option] = configured[option].clone();
            }
        }
        // Before transformers 4.48, the generic classes did not apply `add_prefix_space`.
        if stages.pre_tokenizer["type"] == "ByteLevel" && (self != Self::Generic || version >= (4, 48)) {
            stages.pre_tokenizer["add_prefix_space"] =
                config.flag("add_prefix_space").unwrap_or(false).into();
        }
        if let (Self::Llama, Some(bos)) = (self, config.flag("add_bos_token")) {
            stages.template =
                Some(TokenTemplate::Switched { bos, eos: config.flag("add_eos_token").unwrap_or(false) });
        }
        stages
    }

    /// Returns the stages as transformers 5 builds them, and as all versions do for a plain vocabulary file.
    pub(super) fn rebuild(self, saved: Stages, config: &TokenizerConfig) -> Stages {
        let character_map =
            normalizers(&saved.normalizer).iter().find(|part| part["type"] == "Precompiled").cloned();
        let metaspace = |otherwise: &str| {
            let scheme = if config.flag("add_prefix_space").unwrap_or(true) { "always" } else { otherwise };
            json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": true})
        };
        let bert = TokenTemplate::Bert("cls_token", "sep_token");
        let roberta = TokenTemplate::Roberta("cls_token", "sep_token");
        let (normalizer, pre_tokenizer, template) = match self {
            Self::Bert | Self::DistilBert => {
                (bert_normalizer(config), json!({"type": "BertPreTokenizer"}), bert)
            }
            Self::MpNet => (bert_normalizer(config), json!({"type": "BertPreTokenizer"}), roberta),
            Self::Roberta => {
                let prefix = config.flag("add_prefix_space").unwrap_or(false);
                let bytes = json!({"type": "ByteLevel", "add_prefix_space": prefix, "trim_offsets": true, "use_regex": true});
                (Value::Null, bytes, roberta)
            }
            Self::XlmRoberta => {
                let words = json!({"type": "Sequence", "pretokenizers": [{"type": "WhitespaceSplit"}, metaspace("never")]});
                (character_map.unwrap_or_default(), words, TokenTemplate::Roberta("bos_token", "eos_token"))
            }
            Self::DebertaV2 => (deberta_normalizer(character_map, config), metaspace("first"), bert),
            Self::Deberta | Self::Untyped => return saved.with_prefix_space(config.flag("add_prefix_space")),
            Self::Llama | Self::Generic => return saved,
        };
        Stages { normalizer, pre_tokenizer, template: Some(template) }
    }
}

impl Stages {
    /// Applies `add_prefix_space` to a byte-level stage, which is the last one if there are several.
    fn with_prefix_space(mut self, wanted: Option<bool>) -> Self {
        let stage = match self.pre_tokenizer["pretokenizers"].as_array() {
            Some(stages) => format!("/pretokenizers/{}", stages.len().saturating_sub(1)),
            None => String::new(),
        };
        let option = self.pre_tokenizer.pointer_mut(&format!("{stage}/add_prefix_space"));
        if let (Some(option), Some(wanted)) = (option, wanted) {
            *option = wanted.into();
        }
        self
    }

    /// Lowers the case of a text after its special tokens were found, as sentence-transformers does since version 5.4.
    pub(super) fn lower_case(&mut self) {
        let parts = normalizers(&self.normalizer);
        if !parts.iter().any(|part| part["type"] == "Lowercase") {
            let parts = [&[json!({"type": "Lowercase"})][..], parts].concat();
            self.normalizer = json!({"type": "Sequence", "normalizers": parts});
        }
    }
}

fn normalizers(normalizer: &Value) -> &[Value] {
    match normalizer["normalizers"].as_array() {
        Some(parts) => parts,
        None if normalizer.is_null() => &[],
        None => std::slice::from_ref(normalizer),
    }
}

fn bert_normalizer(config: &TokenizerConfig) -> Value {
    json!({
        "type": "BertNormalizer",
        "clean_text": true,
        "handle_chinese_chars": config.flag("tokenize_chinese_chars").unwrap_or(true),
        "strip_accents": config.flag("strip_accents"),
        "lowercase": config.flag("do_lower_case").unwrap_or(true),
    })
}

fn deberta_normalizer(character_map: Option<Value>, config: &TokenizerConfig) -> Value {
    let to_space = |pattern: &str| json!({"type": "Replace", "pattern": {"Regex": pattern}, "content": " "});
    let strip = json!({"type": "Strip", "strip_left": false, "strip_right": true});
    let parts = match character_map {
        Some(map) => [map, strip, to_space(" {2,}")],
        None => [to_space(r"\s{2,}|[\n\r\t]"), json!({"type": "NFC"}), strip],
    };
    let lower_case = (config.flag("do_lower_case") == Some(true)).then(|| json!({"type": "Lowercase"}));
    json!({"type": "Sequence", "normalizers": lower_case.into_iter().chain(parts).collect::<Vec<_>>()})
}
