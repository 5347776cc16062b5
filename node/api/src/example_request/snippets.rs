//! Writes an example as a shell command and as Python code. Names and values come from users, so they appear only
//! inside string literals, with every character escaped that a shell, Python or a terminal would act on.

use std::fmt::Write as _;

use serde_json::Value;
use starling_strings::shell_word;

use super::Example;

/// Longest request that is written into a command. A longer one is read from a file.
const INLINE_BYTES_MAX: usize = 3_000;
/// Python code that reads such a file.
const READ_BODY: &str = "json.load(open(\"request.json\"))";

/// The model that the snippets call.
pub struct SnippetTarget<'a> {
    /// Scheme, host and port of a node's REST API, such as `http://localhost:8000`.
    pub origin: &'a str,
    pub model: &'a str,
    /// The version's label; `None` leaves the choice to the traffic split.
    pub version: Option<&'a str>,
    pub needs_token: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Snippets {
    pub commands: Vec<String>,
    /// Uses only the standard library. `None` if the request cannot be sent as JSON.
    pub python: Option<String>,
    /// Uses the package `starling_client`. `None` unless the request is a plain row.
    pub client: Option<String>,
    /// Notes on values that the user must set or replace first.
    pub notes: Vec<String>,
    /// Whether the user must first save the body as `request.json`.
    pub reads_body_from_file: bool,
}

#[derive(Clone, Copy)]
enum Language {
    Json,
    Python,
}

impl Snippets {
    pub fn new(example: &Example<'_>, target: &SnippetTarget<'_>) -> Self {
        let notes: Vec<String> = example.key_note().into_iter().chain(target.notes()).collect();
        if example.has_files() {
            let snippets = if example.fields().count() == 1 && example.size() == 1 {
                Self::with_upload(target)
            } else {
                Self::with_file(example, target)
            };
            return Self { notes: [snippets.notes, notes].concat(), ..snippets };
        }
        let is_small = example.size() <= INLINE_BYTES_MAX as i64 / 2;
        let row = is_small.then(|| example.row()).flatten();
        let is_row = row.is_some();
        let (url, body) = match row {
            Some(row) => (target.url("v1", ":predict"), row),
            None if is_small && example.fits_protocol_json() => {
                (target.url("v2", "/infer"), vec![("inputs".to_owned(), example.tensors()["inputs"].take())])
            }
            None => return Self { notes, ..Self::with_file(example, target) },
        };
        let snippets = Self::inline(&url, &body, target).unwrap_or_else(|| Self::with_file(example, target));
        Self { notes, client: if is_row { snippets.client } else { None }, ..snippets }
    }

    /// Snippets that send [`row_json`] of this row. With `is_one_file`, the row is a file that the user has.
    pub fn for_row(row: &[(String, Value)], is_one_file: bool, target: &SnippetTarget<'_>) -> Self {
        let url = target.url("v1", ":predict");
        let from_file = || Self {
            commands: vec![target.curl(&url, "@request.json")],
            python: Some(target.python(&url, READ_BODY)),
            client: None,
            notes: vec!["Save the body of this request, which is below, as request.json.".to_owned()],
            reads_body_from_file: true,
        };
        let mut snippets = if is_one_file {
            Self::with_upload(target)
        } else {
            Self::inline(&url, row, target).unwrap_or_else(from_file)
        };
        snippets.notes.extend(target.notes());
        snippets
    }

    /// Snippets that contain the body. `None` if it is too long.
    fn inline(url: &str, body: &[(String, Value)], target: &SnippetTarget<'_>) -> Option<Self> {
        let json = row_json(body);
        if json.len() > INLINE_BYTES_MAX {
            return None;
        }
        let python = object(body.iter().map(|(name, value)| (name, value)), Language::Python);
        Some(Self {
            commands: vec![target.curl(url, &format!("'{json}'"))],
            python: Some(target.python(url, &python)),
            client: Some(target.client(&python)),
            ..Self::default()
        })
    }

    /// Snippets that send one file, such as an image, as the request body.
    fn with_upload(target: &SnippetTarget<'_>) -> Self {
        const TYPE: &str = "application/octet-stream";
        let url = target.url("v1", ":predict");
        let data = format!("body, {{\"Content-Type\": \"{TYPE}\"}}");
        Self {
            commands: vec![format!(
                "{} -H 'Content-Type: {TYPE}' --data-binary @FILE",
                target.bare_curl(&url)
            )],
            python: Some(target.python_sending(&url, "open(\"FILE\", \"rb\").read()", &data)),
            client: None,
            notes: vec!["Replace FILE with the path of your file.".to_owned()],
            reads_body_from_file: false,
        }
    }

    /// Snippets that get the request from `starling describe --example` instead of containing it.
    fn with_file(example: &Example<'_>, target: &SnippetTarget<'_>) -> Self {
        let model = shell_word(target.model);
        let (described, version_flag) = match target.version.map(shell_word) {
            Some(version) => (format!("version {model} {version}"), format!(" --version {version}")),
            None => (format!("model {model}"), String::new()),
        };
        let describe = format!("starling describe {described} --example");
        let is_row = example.has_files();
        if !example.fits_protocol_json() && !is_row {
            let command = format!("{describe} | starling predict {model} --input -{version_flag}");
            return Self { commands: vec![command], ..Self::default() };
        }
        let url = if is_row { target.url("v1", ":predict") } else { target.url("v2", "/infer") };
        Self {
            commands: vec![format!("{describe} > request.json"), target.curl(&url, "@request.json")],
            python: Some(target.python(&url, READ_BODY)),
            ..Self::default()
        }
    }
}

impl SnippetTarget<'_> {
    fn has_tls(&self) -> bool {
        self.origin.starts_with("https://")
    }

    fn url(&self, api: &str, action: &str) -> String {
        let version = self.version.map(|version| format!("/versions/{version}")).unwrap_or_default();
        format!("{}/{api}/models/{}{version}{action}", self.origin, self.model)
    }

    fn notes(&self) -> impl Iterator<Item = String> {
        let token = "Export STARLING_TOKEN with a token that has the role predictor.";
        let authority = "If the cluster signs its own certificates, save the output of `starling secret certificate` \
                         and export STARLING_CA with that file's path.";
        [(self.needs_token, token), (self.has_tls(), authority)]
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, note)| note.to_owned())
    }

    fn curl(&self, url: &str, data: &str) -> String {
        format!("{} -d {data}", self.bare_curl(url))
    }

    fn bare_curl(&self, url: &str) -> String {
        // curl ignores the variable if it is empty, and then trusts the authorities of the system.
        let authority = if self.has_tls() { "CURL_CA_BUNDLE=\"$STARLING_CA\" " } else { "" };
        let token = if self.needs_token { " -H \"Authorization: Bearer $STARLING_TOKEN\"" } else { "" };
        format!("{authority}curl {}{token}", shell_word(url))
    }

    fn client(&self, row: &str) -> String {
        let version =
            self.version.map(|version| format!(", version={}", string(version))).unwrap_or_default();
        format!(
            "import starling_client\ncluster = starling_client.connect(url={})\nprint(cluster.predict({}, [{row}]{version}))",
            string(self.origin),
            string(self.model)
        )
    }

    fn python(&self, url: &str, body: &str) -> String {
        self.python_sending(url, body, "json.dumps(body).encode()")
    }

    /// `body` is a Python expression. `data` is the code for the arguments of `urllib.request.Request` after the URL.
    fn python_sending(&self, url: &str, body: &str, data: &str) -> String {
        let modules = [("json", true), ("os", self.needs_token || self.has_tls()), ("ssl", self.has_tls())];
        let modules: Vec<&str> =
            modules.into_iter().filter_map(|(name, is_used)| is_used.then_some(name)).collect();
        let mut lines = vec![
            format!("import {}, urllib.request", modules.join(", ")),
            format!("body = {body}"),
            format!("request = urllib.request.Request({}, {data})", string(url)),
        ];
        if self.needs_token {
            // White space is removed, because Python's error for a line break in a header would reveal the token.
            lines.push(r#"token = "".join(os.environ["STARLING_TOKEN"].split())"#.to_owned());
            lines.push(r#"request.add_header("Authorization", "Bearer " + token)"#.to_owned());
        }
        if self.has_tls() {
            lines
                .push(r#"tls = ssl.create_default_context(cafile=os.environ.get("STARLING_CA"))"#.to_owned());
        }
        let context = if self.has_tls() { ", context=tls" } else { "" };
        lines.push(format!("print(json.load(urllib.request.urlopen(request{context})))"));
        lines.join("\n")
    }
}

/// The body of a request with this row, as the snippets print it.
pub fn row_json(row: &[(String, Value)]) -> String {
    object(row.iter().map(|(name, value)| (name, value)), Language::Json)
}

fn literal(value: &Value, language: Language) -> String {
    match (value, language) {
        (Value::String(text), _) => string(text),
        (Value::Array(items), _) => {
            format!("[{}]", items.iter().map(|item| literal(item, language)).collect::<Vec<_>>().join(", "))
        }
        (Value::Object(entries), _) => object(entries.iter(), language),
        (Value::Null, Language::Python) => "None".to_owned(),
        (Value::Bool(true), Language::Python) => "True".to_owned(),
        (Value::Bool(false), Language::Python) => "False".to_owned(),
        (other, _) => other.to_string(),
    }
}

fn object<'a>(entries: impl Iterator<Item = (&'a String, &'a Value)>, language: Language) -> String {
    let entries = entries.map(|(name, value)| format!("{}: {}", string(name), literal(value, language)));
    format!("{{{}}}", entries.collect::<Vec<_>>().join(", "))
}

/// A string literal of both JSON and Python that is safe between a shell's single quotes.
fn string(text: &str) -> String {
    let mut written = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' => written.push_str("\\\""),
            // A backslash gets a `\u` escape, because the fish shell reads `\\` as one even between single quotes.
            _ if !matches!(letter, '\'' | '\\')
                && (letter.is_alphanumeric() || matches!(letter, ' '..='~')) =>
            {
                written.push(letter);
            }
            _ => {
                for unit in letter.encode_utf16(&mut [0; 2]) {
                    let _ = write!(written, "\\u{unit:04x}");
                }
            }
        }
    }
    written + "\""
}
