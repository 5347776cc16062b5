//! Reads the texts of a request: one, or a list. Each may also be a document, which is an object with a
//! `text`.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// More texts than any model handles in one request.
const TEXTS_MAX: usize = 65_536;
/// OpenAI clients may send token ids, which mean different tokens in other models.
const EXPECTED: &str = "a text; token ids differ between models, so send texts: LangChain does with \
 `check_embedding_ctx_length=False`";

#[derive(Debug)]
pub(super) struct Texts<'a>(Vec<Text<'a>>);

#[derive(Debug)]
struct Text<'a>(Cow<'a, str>);

#[derive(Deserialize)]
struct Document<'a> {
    #[serde(borrow)]
    text: Cow<'a, str>,
}

/// Replaces each escape that is a lone surrogate by that of U+FFFD. JSON allows such escapes, and JavaScript
/// writes one where a text was cut within an emoji.
pub(super) fn without_lone_surrogates(json: &[u8]) -> Cow<'_, [u8]> {
    const REPLACEMENT: &[u8] = br"\ufffd";
    const ESCAPE_BYTES: usize = REPLACEMENT.len();
    let code_unit = |at: usize| {
        let digits = json.get(at..at + ESCAPE_BYTES)?.strip_prefix(br"\u")?;
        u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    let mut repaired = Cow::Borrowed(json);
    let mut at = 0;
    while let Some(offset) = json.get(at..).and_then(|rest| rest.iter().position(|byte| *byte == b'\\')) {
        at += offset;
        match code_unit(at) {
            // A high surrogate followed by a low one is a valid pair, and is skipped.
            Some(0xd800..=0xdbff) if matches!(code_unit(at + ESCAPE_BYTES), Some(0xdc00..=0xdfff)) => {
                at += ESCAPE_BYTES
            }
            Some(0xd800..=0xdfff) => repaired.to_mut()[at..at + ESCAPE_BYTES].copy_from_slice(REPLACEMENT),
            _ => {}
        }
        // Skips the escaped character, which may be a backslash itself.
        at += 2;
    }
    repaired
}

impl Texts<'_> {
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &str> + Clone {
        self.0.iter().map(|text| &*text.0)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OneText;

        impl<'de> Visitor<'de> for OneText {
            type Value = Text<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED)
            }

            fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Text<'de>, E> {
                Ok(Text(Cow::Borrowed(text)))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Text<'de>, E> {
                Ok(Text(Cow::Owned(text.to_owned())))
            }

            fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<Text<'de>, A::Error> {
                Document::deserialize(MapAccessDeserializer::new(object)).map(|document| Text(document.text))
            }
        }

        deserializer.deserialize_any(OneText)
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Texts<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OneOrMany;

        impl<'de> Visitor<'de> for OneOrMany {
            type Value = Texts<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED)
            }

            fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Texts<'de>, E> {
                Ok(Texts(vec![Text(Cow::Borrowed(text))]))
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Texts<'de>, E> {
                Ok(Texts(vec![Text(Cow::Owned(text.to_owned()))]))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Texts<'de>, A::Error> {
                let mut texts = Vec::new();
                while let Some(text) = list.next_element()? {
                    if texts.len() == TEXTS_MAX {
                        return Err(A::Error::custom(format_args!("a list has more than {TEXTS_MAX} texts")));
                    }
                    texts.push(text);
                }
                if texts.is_empty() { Err(A::Error::custom("a list has no texts")) } else { Ok(Texts(texts)) }
            }
        }

        deserializer.deserialize_any(OneOrMany)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> Result<Vec<String>, String> {
        let texts: Result<Texts<'_>, _> = serde_json::from_str(json);
        texts.map(|texts| texts.iter().map(str::to_owned).collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn one_text_a_list_and_documents_are_read() {
        for (json, expected) in [
            (r#""thank you""#, &["thank you"][..]),
            (r#"["", "a \"b\"\n", "é"]"#, &["", "a \"b\"\n", "é"]),
            (r#"[{"text": "late", "id": 7}, "lost"]"#, &["late", "lost"]),
        ] {
            assert_eq!(read(json), Ok(expected.iter().copied().map(str::to_owned).collect()), "{json}");
        }
    }

    #[test]
    fn half_of_an_emoji_becomes_the_replacement_character() {
        let json = br#"["a\ud83d", "\ude00\ud83d\ude00\ud83d\n", "\\ud83d"]"#;
        let texts = read(std::str::from_utf8(&without_lone_surrogates(json)).unwrap()).unwrap();
        assert_eq!(texts, ["a\u{fffd}", "\u{fffd}\u{1f600}\u{fffd}\n", r"\ud83d"]);
    }

    #[test]
    fn numbers_of_tokens_are_refused_with_the_setting_that_sends_texts() {
        for json in ["[9906, 1917]", "[[9906], [1917]]", "7", r#"["a", 7]"#] {
            let error = read(json).unwrap_err();
            assert!(
                error.contains("so send texts: LangChain does with `check_embedding_ctx_length=False`"),
                "{error}"
            );
        }
        assert!(read("[]").unwrap_err().starts_with("a list has no texts"));
        assert!(read(r#"[{"title": "a"}]"#).unwrap_err().starts_with("missing field `text`"));
    }

    #[test]
    fn more_texts_than_a_request_may_have_are_not_read() {
        let error = read(&format!("[{}\"\"]", "\"\",".repeat(TEXTS_MAX))).unwrap_err();
        assert!(error.starts_with("a list has more than 65536 texts"), "{error}");
    }
}
