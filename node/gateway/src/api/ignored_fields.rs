//! Wishes of a request that its answer does not meet, reported in `warning` headers.

use super::fields::Unhonoured;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;

const WARNING: HeaderName = HeaderName::from_static("warning");
/// Most headers of one answer. Some clients take 16 KiB of them, and a request may have hundreds of tools.
const WARNINGS_MAX: usize = 16;
/// Most bytes of a warning's text, which may contain names of the caller's.
const TEXT_LEN_BYTES_MAX: usize = 300;

/// Fields and headers of a request that had no effect, each with the reason.
///
/// Only for wishes whose omission leaves the answer right: a field that changes the meaning of an answer is honoured or
/// refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IgnoredFields(Vec<(String, String)>);

impl IgnoredFields {
    /// Notes a field by its path, or a header by its name, with the reason why it changes nothing.
    pub(crate) fn note(&mut self, what: impl Into<String>, why: impl Into<String>) {
        self.0.push((what.into(), why.into()));
    }

    /// Notes each field whose value would change an answer elsewhere.
    pub(crate) fn leave_out(&mut self, fields: &[Unhonoured<'_>]) {
        for (name, value, neutral, why) in fields {
            if value.as_ref().is_some_and(|v| !neutral(v)) {
                self.note(*name, *why);
            }
        }
    }

    /// Adds a `warning` for each: `299 starling "reasoning.effort: the model thinks as long as it likes"`.
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        // The last header counts those that are too many.
        let shown = if self.0.len() > WARNINGS_MAX { WARNINGS_MAX - 1 } else { self.0.len() };
        let (shown, rest) = self.0.split_at(shown);
        let mut texts: Vec<String> = shown.iter().map(|(what, why)| format!("{what}: {why}")).collect();
        if !rest.is_empty() {
            texts.push(format!("{} more fields were ignored", rest.len()));
        }
        for text in texts {
            if let Ok(value) = HeaderValue::from_str(&format!("299 starling \"{}\"", quotable(&text))) {
                headers.append(WARNING, value);
            }
        }
    }

    /// The response with a `warning` for each.
    pub(crate) fn with(&self, mut response: Response) -> Response {
        self.write(response.headers_mut());
        response
    }
}

/// The text in a form that can stand between quotes in a header.
fn quotable(text: &str) -> String {
    let plain = |c: char| match c {
        // Both would end a quoted text.
        '"' | '\\' => '\'',
        ' '..='~' => c,
        _ => '?',
    };
    text.chars().take(TEXT_LEN_BYTES_MAX).map(plain).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_fits_into_a_header_and_many_are_counted() {
        let mut ignored_fields = IgnoredFields::default();
        ignored_fields.note("tools[0].\"ü\n\"", "x".repeat(1000));
        for i in 0..40 {
            ignored_fields.note(format!("tools[{i}]"), "why");
        }
        let mut headers = HeaderMap::new();
        ignored_fields.write(&mut headers);
        let texts: Vec<&str> = headers.get_all(WARNING).iter().map(|v| v.to_str().unwrap()).collect();
        assert_eq!(texts.len(), WARNINGS_MAX);
        assert!(texts[0].starts_with("299 starling \"tools[0].'??': xxx") && texts[0].len() < 330, "{}", texts[0]);
        assert_eq!(texts[WARNINGS_MAX - 1], "299 starling \"26 more fields were ignored\"");
    }
}
