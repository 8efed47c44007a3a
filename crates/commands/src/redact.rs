//! Removal of credentials from URLs in text that is meant to be shared.

/// The text that replaces a secret.
pub const MASK: &str = "***";

/// Removes the user name, password and query from every URL in `text`.
#[must_use]
pub fn redact_urls(mut text: &str) -> String {
    let mut output = String::new();
    while let Some((before, after)) = text.split_once("://") {
        let (url, rest) = after.split_at(after.find(|c: char| c.is_whitespace() || c == '"').unwrap_or(after.len()));
        let (location, query) = url.split_once('?').map_or((url, None), |(location, query)| (location, Some(query)));
        output.extend([before, "://"]);
        match (location.rsplit_once('@'), query) {
            // The question mark may be part of a password.
            (_, Some(query)) if query.contains('@') => output += MASK,
            (Some((_, host)), _) => output.extend([MASK, "@", host]),
            (None, _) => output += location,
        }
        output.extend(query.into_iter().flat_map(|_| ["?", MASK]));
        text = rest;
    }
    output + text
}
