//! A session for a text model. It tokenizes the texts, and passes the tokens to an ONNX Runtime session.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use prometheus::IntCounter;
use starling_domain::Signature;
use starling_reason::Reason;
use starling_tensors::bytes_elements;

use super::attention::UNSPLIT_TOKENS_MAX;
use super::feeds::{self, Feed};
use super::folder::ModelFolder;
use super::head::Head;
use super::task::QueryInput;
use super::tokenizer::{TextTokenizer, TokenizedText};
use super::{encoder, fields, runs};
use crate::EngineContext;
use crate::bundle::{TextFiles, has_dynamic_quantisation};
use crate::devices::DeviceLimits;
use crate::onnx::memory_check;
use crate::onnx::onnx_session::OnnxSession;
use crate::onnx::output_kind::OutputKind;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::sessions::session::RunOutput;
use crate::sessions::session_options::SessionOptions;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};

/// Optional input for the name of a prompt, which models with prompts have.
pub const PROMPT_NAME: &str = "prompt_name";
/// Maximum number of texts whose tokens are held at once. That is enough to find texts of similar length.
const TEXTS_TOGETHER_MAX: usize = 1_024;
/// Number of tokens in the extra run that makes ONNX Runtime free its memory after a long text.
const FREEING_RUN_TOKENS: usize = 4;
/// Text for warming up, and for measuring how many texts should run together. It is as short as a query,
/// since longer texts gain little from batching.
const SAMPLE: &str = "a a a a a a";

/// One session. Call `fill` first, then `run`.
pub(crate) struct TextSession {
    graph: OnnxSession,
    model: Arc<TextModel>,
    /// Texts for the next run, or the reason why the requests cannot be run.
    rows: Result<Vec<TextRow>, String>,
}

/// The parts of a model other than its graph, which do not change.
struct TextModel {
    tokenizer: TextTokenizer,
    head: Head,
    /// What each input of the graph receives, such as token ids or the attention mask.
    feeds: Vec<Feed>,
    /// Number of tokens for which the model has an embedding, if it is known.
    vocabulary: Option<usize>,
    /// Why the predictions can differ from those of an earlier release of Starling (commit 4f25d02).
    correction: Option<&'static str>,
    /// The id of the token that pads the shorter texts of a run.
    padding_token: i64,
    /// False if the texts of one run would change each other's predictions.
    shares_runs: bool,
    declared: Signature,
    kinds: Vec<OutputKind>,
    /// Counts texts that were truncated to the model's token limit.
    texts_cut: Option<IntCounter>,
}

/// A text with the other inputs of its row.
#[derive(Clone)]
struct TextRow {
    text: Bytes,
    query: Option<Bytes>,
    prompt_name: Option<Bytes>,
}

impl TextSession {
    /// Loads a model from its folder, or from a graph in the folder `onnx` of it. Blocking.
    pub(crate) fn open(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
    ) -> Result<Self, String> {
        let files = TextFiles::at(path).map_err(|error| error.to_string())?;
        let mut folder = ModelFolder::read(&files, runtime.registered().is_some())?;
        if let Some(options) = &runtime.text_options {
            folder.settings = options.apply(&files).map_err(|error| error.to_string())?;
        }
        if runtime.registered().is_none() {
            fields::check(&folder)?;
        }

        let without_path = |reason: String| reason.replace(&*files.folder.to_string_lossy(), "the folder");
        let (session, quantises) = match &files.graph {
            Some(graph) => {
                let quantises = has_dynamic_quantisation(&graph.model).map_err(|error| error.to_string())?;
                let _admitted =
                    memory_check::admit(&graph.model, options.device).map_err(|error| error.to_string())?;
                let session = options.open(runtime, &graph.model).map_err(without_path)?;
                (session, quantises)
            }
            None => {
                let graph = encoder::write(&folder)?;
                let session = options.open_graph(runtime, &graph.bytes, &graph.weights_folder);
                (session.map_err(without_path)?, false)
            }
        };

        let graph = OnnxSession::from_open_session(session, options.may_be_shared(runtime))?;
        let mut model = TextModel::open(runtime, &folder, graph.declared())?;

        // Dynamic quantization takes its scale from the whole batch, so texts would affect each other.
        model.shares_runs &= !quantises;
        model.texts_cut = runtime.texts_cut.clone();
        Ok(Self { graph, model: Arc::new(model), rows: Ok(Vec::new()) })
    }

    /// Returns the same session with its own buffers, which may run at the same time. Returns `None` if the
    /// session cannot be shared.
    pub(crate) fn another(&self) -> Option<Self> {
        let graph = self.graph.another()?;
        Some(Self { graph, model: Arc::clone(&self.model), rows: Ok(Vec::new()) })
    }

    /// Whether a run uses only the thread that calls it.
    pub(crate) fn runs_on_one_thread(&self) -> bool {
        self.graph.runs_on_one_thread()
    }

    /// For each output, the JSON list of the classes that its columns represent.
    pub(crate) fn classes(&self) -> Vec<Option<Arc<str>>> {
        self.model.head.columns(&[]).into_iter().map(|column| column.classes).collect()
    }

    pub(crate) fn declared(&self) -> &Signature {
        &self.model.declared
    }

    /// Explains why the predictions can differ from those of release 4f25d02; `None` if they cannot.
    pub(crate) fn correction(&self) -> Option<&str> {
        self.model.correction
    }

    pub(crate) fn output_kinds(&self) -> &[OutputKind] {
        &self.model.kinds
    }

    /// Takes the texts of the requests for the next run.
    pub(crate) fn fill(&mut self, requests: &[Arc<CheckedRequest>]) {
        let rows = requests.iter().map(|request| self.model.rows(request)).collect::<Result<Vec<_>, _>>();
        self.rows = rows.map(|rows| rows.into_iter().flatten().collect());
    }

    /// Takes synthetic texts of usual length for the next run.
    pub(crate) fn fill_with_samples(&mut self, texts: usize) {
        let text = Bytes::from_static(SAMPLE.as_bytes());
        let has_query = self.model.head.query == QueryInput::Required;
        let sample = TextRow { query: has_query.then(|| text.clone()), text, prompt_name: None };
        self.rows = Ok(vec![sample; texts]);
    }

    /// Processes the texts in their order. They run in several runs of the graph, so that texts of similar
    /// length run together. Blocking.
    pub(crate) fn run(&mut self, stop: &RunStop, limits: DeviceLimits) -> Result<RunOutput, RunError> {
        match self.run_within(stop, limits) {
            Err(error) if error.is_out_of_memory() && limits != DeviceLimits::CPU => {
                // Retry on the same device, with the smaller batches that a CPU gets.
                self.run_within(stop, DeviceLimits::CPU)
            }
            result => result,
        }
    }

    fn run_within(&mut self, stop: &RunStop, limits: DeviceLimits) -> Result<RunOutput, RunError> {
        let Self { graph, model, rows } = self;
        let rows = rows.as_ref().map_err(|reason| RunError::Invalid(reason.clone().into()))?;

        // With a limit of 0 tokens, each text runs alone.
        let limits = if model.shares_runs { limits } else { DeviceLimits { tokens_per_run: 0, ..limits } };
        let mut vectors = vec![Vec::new(); rows.len()];
        let mut started = None;
        for (rows, vectors) in rows.chunks(TEXTS_TOGETHER_MAX).zip(vectors.chunks_mut(TEXTS_TOGETHER_MAX)) {
            let texts = rows.iter().map(|row| model.tokens(row)).collect::<Result<Vec<_>, _>>();
            let texts =
                texts.map_err(|cause| RunError::Invalid(Reason::quoting("a text cannot be read", cause)))?;
            started.get_or_insert_with(Instant::now);

            let lengths: Vec<usize> = texts.iter().map(|text| text.ids.len()).collect();
            for indexes in runs::plan(&lengths, &limits) {
                let together: Vec<&TokenizedText> = indexes.iter().map(|index| &texts[*index]).collect();
                graph.fill(&[Arc::new(feeds::request(&model.feeds, &together, model.padding_token))]);
                let ran = graph.run(stop)?;
                let numbers =
                    model.numbers(&ran, indexes.len()).map_err(|cause| RunError::Failed(cause.into()))?;
                for (index, numbers) in indexes.iter().zip(numbers.chunks(numbers.len() / indexes.len())) {
                    vectors[*index] = model.head.embedding.vector(numbers, lengths[*index]);
                }
            }

            if let Some(long) = texts.iter().find(|text| text.ids.len() > UNSPLIT_TOKENS_MAX) {
                // Free the long text's memory with an extra, tiny run. ONNX Runtime frees memory only at the end of a
                // run, and keeps the block that holds that run's output.
                let short = TokenizedText {
                    ids: long.ids[..FREEING_RUN_TOKENS].to_vec(),
                    types: Vec::new(),
                    was_truncated: true,
                };
                graph.fill(&[Arc::new(feeds::request(&model.feeds, &[&short], model.padding_token))]);
                // The outputs are complete, so a failure only means that the memory is not freed.
                drop(graph.run_and_free_memory(stop));
            }
        }

        let columns = model.head.columns(&vectors);
        Ok(RunOutput {
            relayed: None,
            columns,
            extras: Vec::new(),
            started: started.unwrap_or_else(Instant::now),
            ended: Instant::now(),
        })
    }
}

/// Opens the head, which turns the graph's output into embeddings or scores. Uses the legacy head, that of release
/// 4f25d02, if only it has the signature that was registered.
/// Also returns whether the head's predictions can differ from those of that release.
fn open_head(
    runtime: &EngineContext,
    folder: &ModelFolder<'_>,
    graph: &Signature,
) -> Result<(Head, bool), String> {
    let current = Head::open(folder, &graph.outputs);
    let Ok(legacy) = Head::open(&folder.with_legacy_signature(), &graph.outputs) else {
        return Ok((current?, false));
    };

    let declares = |head: &Head, signature: &Signature| {
        let own = head.signature();
        own.inputs == signature.inputs && own.outputs == signature.outputs
    };
    if let Some(registered) = runtime.registered()
        && declares(&legacy, registered)
        && !current.as_ref().is_ok_and(|current| declares(current, registered))
    {
        return Ok((legacy, false));
    }
    let current = current?;
    let is_corrected = !current.has_outputs_of(&legacy) || current.prompts != legacy.prompts;
    Ok((current, is_corrected))
}

impl TextModel {
    fn open(runtime: &EngineContext, folder: &ModelFolder<'_>, graph: &Signature) -> Result<Self, String> {
        let config = &folder.model;
        let feeds = feeds::for_inputs(&graph.inputs, config.first_position())?;

        let (head, is_head_corrected) = open_head(runtime, folder, graph)?;
        let tokenizer = TextTokenizer::open(folder, head.query != QueryInput::Absent)?;
        let is_graph_corrected = folder.files.graph.is_none()
            && (config.unpositioned_token().is_some()
                || (config.dim.is_some() && config.layer_norm_eps.is_some()));
        let corrections = [
            (is_head_corrected, "the settings in config_sentence_transformers.json are now applied"),
            (head.embedding.has_dense_layer_with_default_function(), "its dense layer now applies Tanh"),
            (tokenizer.is_corrected, "texts are now tokenized as in Python"),
            (is_graph_corrected, "positions and normalization are now computed as in Python"),
        ];

        // Without a mask, padding would change a prediction. A decoder that classifies finds the end of a text by
        // the padding token.
        let can_pad = feeds.contains(&Feed::Mask)
            && (config.pad_token_id.is_some()
                || folder.files.graph.is_none()
                || !folder.graph_includes_classifier());
        let declared = head.signature();
        Ok(Self {
            tokenizer,
            head,
            shares_runs: can_pad,
            feeds,
            vocabulary: if folder.files.graph.is_none() { config.vocab_size } else { None },
            correction: corrections.into_iter().find_map(|(applies, reason)| applies.then_some(reason)),
            padding_token: config.pad_token_id.unwrap_or_default().max(0),
            kinds: vec![OutputKind::Tensor; declared.outputs.len()],
            declared,
            texts_cut: None,
        })
    }

    /// Divides a request into its texts. A single query or prompt name applies to all of them.
    fn rows(&self, request: &CheckedRequest) -> Result<Vec<TextRow>, String> {
        let input_elements = |name: &str| {
            let index = self.declared.inputs.iter().position(|input| input.name == name)?;
            elements(request.inputs.get(index)?)
        };
        let texts = input_elements("text").unwrap_or_default();
        let queries = input_elements("query");
        let names = input_elements(PROMPT_NAME);
        for (name, values) in [("query", &queries), (PROMPT_NAME, &names)] {
            let count = values.as_ref().map_or(1, Vec::len);
            if count != 1 && count != texts.len() {
                return Err(format!(
                    "'{name}' has {count} elements and 'text' {}; send one for all texts, or one for each",
                    texts.len()
                ));
            }
        }
        let value_for_row = |all: &Option<Vec<Bytes>>, index: usize| {
            let all = all.as_ref()?;
            all.get(index).or_else(|| all.first()).cloned()
        };
        let row = |(index, text): (usize, &Bytes)| TextRow {
            text: text.clone(),
            query: value_for_row(&queries, index),
            prompt_name: value_for_row(&names, index),
        };
        Ok(texts.iter().enumerate().map(row).collect())
    }

    /// Returns the output values for this many texts. Each text has the same number of values.
    fn numbers(&self, ran: &RunOutput, texts: usize) -> Result<Vec<f32>, String> {
        let output = &ran.columns[self.head.graph_output];
        let rows = output.shape.first();
        let width = output.shape.last();
        if output.raw.is_empty()
            || (rows, width) != (Some(&(texts as i64)), Some(&(self.head.graph_width as i64)))
        {
            return Err(format!(
                "the graph gives an output of the shape {:?} for {texts} texts, and {} numbers for each were expected",
                output.shape, self.head.graph_width
            ));
        }
        Ok(output.raw.as_chunks::<4>().0.iter().map(|number| f32::from_le_bytes(*number)).collect())
    }

    fn tokens(&self, row: &TextRow) -> Result<TokenizedText, String> {
        let text = utf8(&row.text)?;
        let (first, second) = match &row.query {
            Some(query) => (utf8(query)?, Some(text)),
            None => (text, None),
        };
        let prompt = match &row.prompt_name {
            Some(name) => self.head.prompts.named(utf8(name)?)?,
            None => self.head.prompts.unnamed(),
        };
        let tokens = match prompt {
            "" => self.tokenizer.tokenize(first, second)?,
            prompt => self.tokenizer.tokenize(&format!("{prompt}{first}"), second)?,
        };
        if let Some(id) =
            tokens.ids.iter().find(|id| self.vocabulary.is_some_and(|size| **id as usize >= size))
        {
            return Err(format!("a text has the added token {id}, for which the model has no embedding"));
        }
        if tokens.ids.is_empty() {
            return Err("this model cannot process a text without any words".to_owned());
        }
        if let Some(counter) = self.texts_cut.as_ref()
            && tokens.was_truncated
        {
            counter.inc();
        }
        Ok(tokens)
    }
}

/// Returns `None` if the request leaves the input out.
fn elements(input: &CheckedInput) -> Option<Vec<Bytes>> {
    match &input.data {
        InputData::Raw(raw) => Some(bytes_elements::split(raw).collect()),
        InputData::Typed(contents) => Some(contents.bytes_contents.clone()),
        InputData::Absent | InputData::Floats(_) | InputData::Packed(..) => None,
    }
}

fn utf8(text: &Bytes) -> Result<&str, String> {
    std::str::from_utf8(text).map_err(|error| format!("a text is not UTF-8: {error}"))
}
