//! Prompts: prefixes that a model expects before its input texts, such as "query: ".

use std::collections::BTreeMap;

use serde::Deserialize;

/// Prefix of a prompt name that represents the `input_type` of an embeddings request.
const INPUT_TYPE: &str = "input_type=";
/// Names that clients and models use for the same kind of text, in the order in which they are tried.
const INPUT_TYPE_SYNONYMS: [&[&str]; 2] =
    [&["query", "search_query"], &["document", "passage", "corpus", "search_document"]];

/// Returns the prompt name that selects a model's prompt for this `input_type`, whatever the model calls it.
pub fn input_type_prompt(input_type: &str) -> String {
    format!("{INPUT_TYPE}{input_type}")
}

/// Fields of `config_sentence_transformers.json`. A prompt that is null is empty.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct PromptsConfig {
    pub prompts: Option<BTreeMap<String, Option<String>>>,
    pub default_prompt_name: Option<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Prompts {
    by_name: BTreeMap<String, String>,
    /// The prefix for requests that name no prompt.
    default: String,
}

impl Prompts {
    /// Prompts that the user has `requested` override those of the folder.
    pub(super) fn new(folder: PromptsConfig, requested: PromptsConfig) -> Result<Self, String> {
        let mut by_name = folder.prompts.unwrap_or_default();
        by_name.extend(requested.prompts.unwrap_or_default());
        let by_name = by_name.into_iter().map(|(name, prompt)| (name, prompt.unwrap_or_default())).collect();
        let mut prompts = Self { by_name, default: String::new() };
        if let Some(name) = requested.default_prompt_name.or(folder.default_prompt_name) {
            prompts.default = prompts.named(&name)?.to_owned();
        }
        Ok(prompts)
    }

    /// Whether the model has prompts that a request can select by name.
    pub(super) fn are_named(&self) -> bool {
        !self.by_name.is_empty()
    }

    /// Whether all prompts are empty, so that no text gets a prefix.
    pub(super) fn are_empty(&self) -> bool {
        self.by_name.values().all(String::is_empty)
    }

    pub(super) fn unnamed(&self) -> &str {
        &self.default
    }

    pub(super) fn named(&self, name: &str) -> Result<&str, String> {
        let prompt = match name.strip_prefix(INPUT_TYPE) {
            Some(input_type) => self.for_input_type(input_type),
            None => self.by_name.get(name).map(String::as_str),
        };
        prompt.ok_or_else(|| {
            let known: Vec<&str> = self.by_name.keys().map(String::as_str).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            format!("the model has no prompt '{name}'; it has {known}")
        })
    }

    /// Like `encode_query` and `encode_document`, falls back on the default if the model has no prompt for queries or
    /// documents. sentence-transformers saves empty prompts for both, which must not hide one that was set.
    fn for_input_type(&self, input_type: &str) -> Option<&str> {
        let prompt = |name: &str| self.by_name.get(name).map(String::as_str);
        let Some(synonyms) = INPUT_TYPE_SYNONYMS.into_iter().find(|names| names.contains(&input_type)) else {
            return prompt(input_type).or_else(|| self.are_empty().then_some(""));
        };
        let found: Vec<&str> = [input_type].iter().chain(synonyms).filter_map(|name| prompt(name)).collect();
        let chosen = found.iter().find(|prompt| !prompt.is_empty()).or_else(|| found.first());
        Some(chosen.copied().unwrap_or(&self.default))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(json: &str) -> PromptsConfig {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn the_user_has_the_last_word_on_prompts() {
        let folder = r#"{"prompts": {"query": "query: ", "document": ""}, "default_prompt_name": null}"#;
        let prompts = Prompts::new(config(folder), config("{}")).unwrap();
        assert_eq!((prompts.unnamed(), prompts.named("query")), ("", Ok("query: ")));
        let reason = prompts.named("passage").unwrap_err();
        assert_eq!(reason, "the model has no prompt 'passage'; it has document, query");

        let requested = r#"{"prompts": {"query": "search: "}, "default_prompt_name": "query"}"#;
        let prompts = Prompts::new(config(folder), config(requested)).unwrap();
        assert_eq!((prompts.unnamed(), prompts.named("document")), ("search: ", Ok("")));

        let passage = Prompts::new(config(folder), config(r#"{"prompts": {"passage": "p: "}}"#)).unwrap();
        for (input_type, expected) in
            [("search_query", Some("query: ")), ("document", Some("p: ")), ("image", None)]
        {
            assert_eq!(passage.named(&input_type_prompt(input_type)).ok(), expected, "{input_type}");
        }

        let unknown = Prompts::new(config("{}"), config(r#"{"default_prompt_name": "query"}"#));
        assert_eq!(unknown.unwrap_err(), "the model has no prompt 'query'; it has none");
    }
}
