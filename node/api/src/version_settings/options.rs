//! Options that determine how a model's files are interpreted. They are stored in the model's folder as
//! `starling.json`, so they are part of the version's digest, and a new option needs no change of the admin
//! API or the Raft log.

use std::collections::BTreeMap;

use clap::Args;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use starling_engine::gpu::tensorrt::ShapeRange;
use starling_rollouts::manifest::values::{Keyword, Size, Words};

use super::option_keys::OptionKey;
use super::{keyword_parser, size};

/// Name of the prompt for requests that name none.
const DEFAULT_PROMPT: &str = "default";

#[derive(Debug, Clone, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ModelOptions {
    /// For a text model: its task, if its folder does not specify it
    #[arg(long, value_parser = keyword_parser::<Task>())]
    task: Option<Keyword<Task>>,
    /// For a text model: how token embeddings are pooled, if its folder does not specify it
    #[arg(long, value_parser = keyword_parser::<Pooling>())]
    pooling: Option<Keyword<Pooling>>,
    /// For a text model: a prefix for requests with this prompt_name, such as query='query: '. The name
    /// `default` applies to all other requests. May be repeated
    #[arg(long, value_name = "NAME=TEXT", value_parser = prompt)]
    #[serde(skip)]
    prompt: Vec<(String, String)>,
    /// For a text model: prefixes by prompt_name. The name `default` applies to all other requests
    #[arg(skip)]
    prompts: Option<BTreeMap<String, String>>,
    /// For a text model: the maximum number of tokens of a text; default: the limit in its folder
    #[arg(long, value_name = "TOKENS")]
    max_tokens: Option<u32>,
    /// The engine for a tree model or a Python model. `native` also compiles your own code, and refuses a model that
    /// does not compile
    #[arg(long, value_parser = keyword_parser::<Engine>())]
    #[serde(skip)]
    pub(super) engine: Option<Keyword<Engine>>,
    /// For a model in several parts: its pickles, ONNX files, text models and compiled files in the model's folder, in the order in
    /// which they run, such as scaler.pkl,net.onnx. FILE#KEY names an entry of a dict or tuple or an output of a network, FILE@A+B
    /// the columns of a step, and threshold=0.3 a threshold
    #[arg(long, value_name = "FILES", value_delimiter = ',', value_parser = column)]
    steps: Option<Vec<String>>,
    /// For a class of MLServer: its settings file in the model's folder, such as model-settings.json. The model needs the
    /// setting `mlserver`; `starling model import-mlserver` sets both
    #[arg(long, value_name = "FILE")]
    mlserver_settings: Option<String>,
    /// The fields of a row without names, in order: names for the columns of a matrix, or the model's inputs, such as age,income,tenure
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = column)]
    #[serde(skip)]
    pub(super) columns: Option<Vec<String>>,
    /// An output of the version, and the model's output that it maps to, such as
    /// score='probabilities[fraud]', score='probabilities[2]' or fraud=label:BOOL. Repeat it for each output
    /// that the version is to have
    #[arg(long = "map-output", value_name = "NAME=OUTPUT[:TYPE]", value_parser = mapped_output)]
    #[serde(skip)]
    pub(super) outputs: Vec<(String, OutputSource)>,
    /// For a Python model: outputs that have one JSON value for each row, such as entities,boxes. Callers get the
    /// values instead of strings of JSON, and lists may have any length
    #[arg(long, value_name = "OUTPUTS", value_delimiter = ',', value_parser = column)]
    json_outputs: Option<Vec<String>>,
    /// For an XGBoost or LightGBM model whose file lacks them: the categories of a feature in the order of their
    /// codes, such as plan=free,paid or zip='["01067","10115"]'. May be repeated
    #[arg(long = "categories", value_name = "NAME=VALUES", value_parser = categories)]
    #[serde(skip)]
    category_flags: Vec<(String, Vec<Category>)>,
    /// For an XGBoost or LightGBM model whose file lacks them: the categories of features, in the order of their codes
    #[arg(skip)]
    categories: Option<BTreeMap<String, Vec<Category>>>,
    /// For a model that only numbers its classes, or names none: the class of each column of an output, such as
    /// probabilities=fraud,ok. May be repeated
    #[arg(long = "classes", value_name = "OUTPUT=CLASSES", value_parser = classes)]
    #[serde(skip)]
    class_flags: Vec<(String, Vec<Category>)>,
    /// For a model that only numbers its classes, or names none: the class of each column of its outputs
    #[arg(skip)]
    classes: Option<BTreeMap<String, Vec<Category>>>,
    /// For a remote version: inputs that its sample lacks, or for which it suggests another type or shape
    #[arg(skip)]
    inputs: Option<BTreeMap<String, RemoteInput>>,
    /// The GPUs of each node that the model may use, by their numbers, such as 0,1; default: all
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    gpus: Option<Vec<u32>>,
    /// For ONNX Runtime with CUDA: the limit on the GPU memory of each instance, such as 4GiB; default: no limit
    #[arg(long, value_name = "SIZE", value_parser = size)]
    gpu_memory: Option<Size>,
    /// For TensorRT: let it compute in FP16, which is faster and less precise
    #[arg(long)]
    #[serde(default)]
    fp16: bool,
    /// For TensorRT: the smallest, the usual and the largest shape of an input with open axes, such as
    /// tokens=1x1,8x128,32x512. May be repeated
    #[arg(long = "shapes", value_name = "INPUT=MIN,OPT,MAX", value_parser = shapes)]
    #[serde(skip)]
    shape_flags: Vec<(String, String)>,
    /// For TensorRT: the smallest, the usual and the largest shape of inputs with open axes, such as 1x1,8x128,32x512
    #[arg(skip)]
    shapes: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "must be a string or an integer")]
#[schemars(inline)]
enum Category {
    Text(String),
    Integer(i64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "must be an output such as probabilities[2], or have `from` and `type` or `shape`"
)]
#[schemars(inline)]
pub(super) enum OutputSource {
    Unconverted(String),
    Converted {
        /// An output of the model, or one element of it: its class, or its position from 1.
        from: String,
        /// Such as FP64, INT64, BOOL or BYTES.
        #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
        data_type: Option<String>,
        /// [1] puts each row's value in a list.
        #[serde(skip_serializing_if = "Option::is_none")]
        shape: Option<Vec<i64>>,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct RemoteInput {
    /// Such as FP32, INT64, BOOL or BYTES. Default: as in the sample.
    #[serde(rename = "type")]
    data_type: Option<String>,
    /// The shape of one row's value, such as [3], or [-1] for a list of any length. Default: as in the sample.
    shape: Option<Vec<i64>>,
    /// Whether requests may leave it out. Default: whether a row of the sample does.
    optional: Option<bool>,
}

/// Declares an option whose value is one of a fixed set of names.
macro_rules! one_of {
    ($name:ident: $($word:literal),+) => {
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub(super) struct $name(&'static str);

        impl Words for $name {
            const WORDS: &'static [(&'static str, Self)] = &[$(($word, Self($word))),+];
        }
    };
}

one_of!(Task: "embedding", "classification", "pair-classification", "regression", "reranking");
one_of!(Engine: "native", "onnxruntime", "python");
one_of!(Pooling: "mean", "cls", "max", "lasttoken");

fn prompt(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, prompt)) if !name.is_empty() => Ok((name.to_owned(), prompt.to_owned())),
        _ => Err("must be NAME=TEXT, such as query='query: '".to_owned()),
    }
}

fn shapes(text: &str) -> Result<(String, String), String> {
    let (name, range) =
        text.rsplit_once('=').ok_or("must be INPUT=MIN,OPT,MAX, such as tokens=1x1,8x128,32x512")?;
    range.parse::<ShapeRange>().map_err(|error| error.to_string())?;
    Ok((name.to_owned(), range.to_owned()))
}

fn mapped_output(text: &str) -> Result<(String, OutputSource), String> {
    let (name, source) =
        text.split_once('=').ok_or("must be NAME=OUTPUT, such as score='probabilities[2]'")?;
    // TensorFlow's outputs are named like `dense:0`, and a class may have a colon too.
    let is_type = |last: &str| last.starts_with(char::is_uppercase) && !last.ends_with(']');
    let source = match source.rsplit_once(':').filter(|(_, last)| is_type(last)) {
        Some((from, data_type)) => OutputSource::Converted {
            from: from.to_owned(),
            data_type: Some(data_type.to_owned()),
            shape: None,
        },
        None => OutputSource::Unconverted(source.to_owned()),
    };
    Ok((name.to_owned(), source))
}

fn column(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("a name is empty".to_owned()),
        name => Ok(name.to_owned()),
    }
}

fn categories(text: &str) -> Result<(String, Vec<Category>), &'static str> {
    named_list(text, "must be NAME=VALUES, such as plan=free,paid")
}

fn classes(text: &str) -> Result<(String, Vec<Category>), &'static str> {
    named_list(text, "must be OUTPUT=CLASSES, such as probabilities=fraud,ok")
}

/// Parses `NAME=a,b`, whose values become integers if all of them are integers. The JSON form `NAME=["a,b","7"]` allows
/// values that contain commas, and strings of digits.
fn named_list(text: &str, usage: &'static str) -> Result<(String, Vec<Category>), &'static str> {
    let (name, list) =
        text.split_once('=').filter(|(name, list)| !name.is_empty() && !list.is_empty()).ok_or(usage)?;
    let values: Vec<Category> = if list.starts_with('[') {
        serde_json::from_str(list).map_err(|_| "is not a JSON list of strings or integers")?
    } else {
        let words = list.split(',').map(str::trim);
        let integer = |word: &str| word.parse::<i64>().ok().filter(|number| number.to_string() == word);
        let integers: Option<Vec<Category>> =
            words.clone().map(|word| integer(word).map(Category::Integer)).collect();
        integers.unwrap_or_else(|| words.map(|word| Category::Text(word.to_owned())).collect())
    };
    Ok((name.to_owned(), values))
}

impl ModelOptions {
    pub fn is_empty(&self) -> bool {
        self.added_to(Map::new()).is_empty()
    }

    /// Creates options that have only these steps.
    pub fn from_steps(steps: Option<Vec<String>>) -> Self {
        Self { steps, ..Self::default() }
    }

    pub fn requires_native_engine(&self) -> bool {
        self.engine.is_some_and(|Keyword(engine)| engine == Engine("native"))
    }

    pub fn requires_python_engine(&self) -> bool {
        self.engine.is_some_and(|Keyword(engine)| engine == Engine("python"))
    }

    /// Only the `steps` of these options.
    pub fn only_steps(&self) -> Self {
        Self::from_steps(self.steps.clone())
    }

    pub(super) fn without_steps(&self) -> Self {
        Self { steps: None, ..self.clone() }
    }

    /// The same options with `engine: python`.
    pub fn in_python(&self) -> Self {
        Self { engine: Some(Keyword(Engine("python"))), ..self.clone() }
    }

    pub fn has_steps(&self) -> bool {
        self.steps.is_some()
    }

    pub fn is_mlserver_class(&self) -> bool {
        self.mlserver_settings.is_some()
    }

    pub fn maps_outputs(&self) -> bool {
        !self.outputs.is_empty()
    }

    pub fn has_text_options(&self) -> bool {
        let has_prompts = !self.prompt.is_empty() || self.prompts.as_ref().is_some_and(|all| !all.is_empty());
        has_prompts || self.task.is_some() || self.pooling.is_some() || self.max_tokens.is_some()
    }

    /// Returns the contents of `starling.json`. These options replace those that the file has already.
    pub fn added_to(&self, mut file: Map<String, Value>) -> Map<String, Value> {
        let outputs = Map::from_iter(
            self.outputs.iter().map(|(name, source)| (name.clone(), serde_json::json!(source))),
        );
        let values = [
            (OptionKey::OutputMap, (!outputs.is_empty()).then_some(Value::Object(outputs))),
            (OptionKey::Task, self.task.map(|Keyword(choice)| Value::from(choice.0))),
            (OptionKey::Pooling, self.pooling.map(|Keyword(choice)| Value::from(choice.0))),
            (OptionKey::Engine, self.engine.map(|Keyword(choice)| Value::from(choice.0))),
            (OptionKey::Columns, self.columns.clone().map(Value::from)),
            (OptionKey::JsonOutputs, self.json_outputs.clone().map(Value::from)),
            (OptionKey::MlServerSettings, self.mlserver_settings.clone().map(Value::from)),
            (OptionKey::Steps, self.steps.clone().map(Value::from)),
            (OptionKey::Inputs, self.inputs.as_ref().map(|inputs| serde_json::json!(inputs))),
            (OptionKey::MaxTokens, self.max_tokens.map(Value::from)),
        ];

        file.extend(values.into_iter().filter_map(|(key, value)| Some((key.name().to_owned(), value?))));
        let shapes = self.shape_flags.iter().cloned().chain(self.shapes.clone().into_iter().flatten());
        let shapes: Map<_, _> = shapes.map(|(input, range)| (input, Value::from(range))).collect();
        let gpu_options = [
            ("shapes", (!shapes.is_empty()).then_some(Value::Object(shapes))),
            ("gpus", self.gpus.clone().map(Value::from)),
            ("memory_bytes", self.gpu_memory.map(|size| Value::from(size.0))),
            ("fp16", self.fp16.then_some(Value::Bool(true))),
        ];

        for (key, value) in gpu_options.into_iter().filter_map(|(key, value)| Some((key, value?))) {
            object_at(&mut file, OptionKey::GpuOptions)[key] = value;
        }

        let from_flags = self.prompt.iter().map(|(name, prompt)| (name, prompt));
        for (name, prompt) in from_flags.chain(self.prompts.iter().flatten()) {
            object_at(&mut file, OptionKey::Prompts)[name] = Value::from(prompt.as_str());
            if name == DEFAULT_PROMPT {
                file.insert(OptionKey::DefaultPromptName.name().to_owned(), Value::from(DEFAULT_PROMPT));
            }
        }

        let value = |category: &Category| match category {
            Category::Text(text) => Value::from(text.as_str()),
            Category::Integer(number) => Value::from(*number),
        };
        let lists = [
            (OptionKey::Categories, &self.category_flags, &self.categories),
            (OptionKey::Classes, &self.class_flags, &self.classes),
        ];
        for (key, flags, from_manifest) in lists {
            for (name, values) in
                flags.iter().map(|(name, values)| (name, values)).chain(from_manifest.iter().flatten())
            {
                object_at(&mut file, key)[name] = Value::Array(values.iter().map(value).collect());
            }
        }

        file
    }
}

/// Returns the object under this key. A missing value, or one of another type, is first replaced by an empty object.
fn object_at(file: &mut Map<String, Value>, key: OptionKey) -> &mut Value {
    let value = file.entry(key.name()).or_insert(Value::Null);
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    value
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn flags_are_added_to_the_options_of_the_folder() {
        let prompts = ["query=query: ", "default=a=b"].map(|text| prompt(text).unwrap()).to_vec();
        let flags = ModelOptions {
            pooling: Some(Keyword(Pooling("cls"))),
            prompt: prompts,
            ..ModelOptions::default()
        };
        let text = r#"{"pooling": "mean", "normalize": false, "prompts": {"query": "", "passage": "p: "}}"#;
        assert_eq!(
            Value::Object(flags.added_to(serde_json::from_str(text).unwrap())),
            json!({
                "pooling": "cls",
                "normalize": false,
                "prompts": {"query": "query: ", "passage": "p: ", "default": "a=b"},
                "default_prompt_name": "default",
            })
        );
        assert!(prompt("=a").is_err() && prompt("query: ").is_err());
    }

    #[test]
    fn a_colon_in_a_class_begins_no_type() {
        let source = |text| serde_json::json!(mapped_output(text).unwrap().1);
        assert_eq!(source("y=p[a:B]"), json!("p[a:B]"));
        assert_eq!(source("y=p[class=a:B]:FP32"), json!({ "from": "p[class=a:B]", "type": "FP32" }));
    }

    #[test]
    fn categories_are_integers_only_if_all_are_written_as_integers() {
        let flags = ["plan=free, 7", "store=10,-2", "zip=01067,10115", r#"floor=["1","2"]"#];
        let category_flags = flags.map(|text| categories(text).unwrap()).to_vec();
        let options = ModelOptions { category_flags, ..ModelOptions::default() };
        assert_eq!(
            options.added_to(Map::new())["categories"],
            json!({"plan": ["free", "7"], "store": [10, -2], "zip": ["01067", "10115"], "floor": ["1", "2"]})
        );
        assert!(!options.has_text_options());
        assert!(categories("plan").is_err() && categories("plan=[0.5]").is_err());
    }
}
