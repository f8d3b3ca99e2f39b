//! Classifies and describes the errors of `object_store`.

use std::error::Error;
use std::io;

use crate::error::StoreErrorKind;

/// Returns the kind of an error. `object_store` keeps the HTTP status private and maps it to a variant only for some requests, so the
/// status is taken from the message.
pub(crate) fn classify(error: &object_store::Error) -> StoreErrorKind {
    let text = error.to_string();
    let has_status = |status: u16| text.contains(&format!("status code: {status} "));
    let has_code = |codes: &[&str]| element(&text, "Code").is_some_and(|code| codes.contains(&code));
    let is_io_denial = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    if has_code(&["NoSuchBucket", "ContainerNotFound"]) {
        StoreErrorKind::Unavailable
    } else if matches!(error, object_store::Error::NotFound { .. }) {
        StoreErrorKind::Missing
    } else if has_status(416) || causes(error).any(|cause| cause.to_string().starts_with("Wanted range starting at")) {
        StoreErrorKind::Corrupt
    } else if has_status(401)
        || has_status(403)
        || element(&text, "Code").is_some_and(is_about_credentials)
        || causes(error).any(is_io_denial)
    {
        StoreErrorKind::Denied
    } else {
        StoreErrorKind::Unavailable
    }
}

/// S3 sends several of these codes with status 400, such as `ExpiredToken` and `TokenRefreshRequired`.
fn is_about_credentials(code: &str) -> bool {
    ["Token", "Credential", "AccessKey", "AccessDenied"].iter().any(|word| code.contains(word))
}

/// Returns an error's message followed by those of its causes that it does not already include.
pub(crate) fn describe(error: &(dyn Error + 'static)) -> String {
    let mut text = String::new();
    for message in causes(error).map(|cause| without_document(&cause.to_string())) {
        if text.is_empty() {
            text = message;
        } else if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
    }
    text
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Reduces an XML error document to its code and message. The rest can repeat the signed request, including a session token.
fn without_document(text: &str) -> String {
    let Some(start) = text.find("<?xml").or_else(|| text.find("<Error")) else { return text.trim_end().to_owned() };
    let words: Vec<&str> =
        ["Code", "Message"].into_iter().filter_map(|name| element(text, name)?.lines().next()).collect();
    format!("{}{}", &text[..start], words.join(": "))
}

fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    rest.split('<').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_credentials_are_a_denial_also_with_status_400() {
        for (code, is_denied) in [("ExpiredToken", true), ("TokenRefreshRequired", true), ("RequestTimeout", false)] {
            let source = format!("status code: 400 Bad Request: <Error><Code>{code}</Code></Error>").into();
            let kind = classify(&object_store::Error::Generic { store: "S3", source });
            assert_eq!(kind == StoreErrorKind::Denied, is_denied, "{code}");
        }
    }
}
