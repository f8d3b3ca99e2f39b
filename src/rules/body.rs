//! An operator's template for the body of a webhook. Whatever an action writes is escaped, so log text cannot change the body's structure.

use millpond_query::template::{AlertTemplate, Escape};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::rule::percent_encoded;

#[derive(Debug)]
pub struct BodyTemplate {
    template: AlertTemplate,
    escape: Escape,
    is_json: bool,
}

fn json_escaped(text: &str) -> String {
    let quoted = Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

/// XML has no way to write most control characters.
fn xml_escaped(text: &str) -> String {
    let text = text.replace(
        |c: char| c < ' ' && !matches!(c, '\n' | '\r' | '\t') || matches!(c, '\u{fffe}' | '\u{ffff}'),
        "\u{fffd}",
    );
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;").replace('\'', "&#39;")
}

impl BodyTemplate {
    /// Compiles a template and tries it. Without a content type, the body is JSON.
    pub fn new(text: &str, content_type: Option<&str>) -> Result<Self, String> {
        let kind = content_type.and_then(|kind| kind.split(';').next()).unwrap_or("json").trim().to_ascii_lowercase();
        let escape: Escape = match kind.as_str() {
            kind if kind.ends_with("json") => json_escaped,
            kind if kind.ends_with("xml") || kind == "text/html" => xml_escaped,
            "application/x-www-form-urlencoded" => percent_encoded,
            "text/plain" => str::to_owned,
            _ => return Err(format!("cannot escape text for {kind}; use JSON, XML, HTML, a form or text/plain")),
        };
        let template = AlertTemplate::new(text).map_err(|error| error.to_string())?;
        let this = Self { template, escape, is_json: kind.ends_with("json") };
        crate::payload::try_examples(&this).map(|()| this)
    }

    pub(crate) fn render(&self, document: Value) -> Result<Vec<u8>, String> {
        let body = self.template.render_document(document, self.escape).map_err(|error| error.to_string())?;
        match self.is_json.then(|| serde_json::from_str::<IgnoredAny>(&body)) {
            Some(Err(error)) => {
                Err(format!("the result is not JSON: {error}; put text in quotes, as in \"{{{{ .Text }}}}\""))
            }
            Some(Ok(_)) | None => Ok(body.into_bytes()),
        }
    }
}
