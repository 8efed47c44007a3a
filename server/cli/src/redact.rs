//! Removal of secrets from text that is meant to be shared.
//!
//! Two methods complement each other. Secrets whose values are known are removed wherever they occur. All others are
//! recognized by their form or by the name before them. In doubt, too much is removed.

use commands::redact::{MASK, redact_urls};
use node::auth::secret::has_millrace_format;
use serde_json::Value;

/// The secrets whose values are known.
#[derive(Default)]
pub(crate) struct Redactor {
    /// Invariant: ordered from longest to shortest, because one secret may contain another.
    secrets: Vec<String>,
}

impl Redactor {
    /// Adds a secret. A very short one, such as the token `any`, is ignored, because it would match ordinary words.
    pub(crate) fn add(&mut self, secret: &str) {
        let secret = secret.trim();
        if secret.len() >= SECRET_BYTES_MIN {
            // Quoted strings in a log have escape sequences.
            self.secrets.extend([secret.to_owned(), secret.replace('\\', "\\\\").replace('"', "\\\"")]);
            self.secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        }
    }

    /// Adds the value of an environment variable if its name suggests a secret, and any password in its URLs.
    pub(crate) fn add_variable(&mut self, name: &str, value: &str) {
        if is_secret_name(name) {
            self.add(value);
        }
        for url in value.split("://").skip(1) {
            let password = url.rsplit_once('@').and_then(|(user, _)| user.split_once(':'));
            self.add(password.map_or("", |(_, password)| password));
        }
    }

    /// Returns `text` without secrets.
    pub(crate) fn text(&self, text: &str) -> String {
        let text = self.secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret, MASK));
        redact_words(&redact_urls(&redact_private_keys(&text)))
    }

    /// Removes the secrets from every string in `value`, so that it remains valid JSON.
    pub(crate) fn json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.text(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.json(item)),
            Value::Object(fields) => {
                for (name, field) in fields {
                    if field.is_string() && is_secret_name(name) {
                        *field = MASK.into();
                    }
                    self.json(field);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// Removes everything from the first line of a PEM private key up to its last line.
fn redact_private_keys(mut text: &str) -> String {
    const MARKER: &str = "PRIVATE KEY-----";
    let mut output = String::new();
    while let Some((before, after)) = text.split_once(MARKER) {
        // The beginning of a key may have been cut off.
        let is_end = before.rsplit("-----").next().is_some_and(|label| label.starts_with("END"));
        output.extend(if is_end { [MASK, ""] } else { [before, MASK] });
        text = if is_end { after } else { after.split_once(MARKER).map_or("", |(_, rest)| rest) };
    }
    output + text
}

/// Removes access tokens, and the values that follow the name of a secret.
fn redact_words(mut text: &str) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let mut output = String::new();
    while let Some(start) = text.find(is_word) {
        let (before, after) = text.split_at(start);
        let (word, rest) = after.split_at(after.find(|c| !is_word(c)).unwrap_or(after.len()));
        let is_secret = has_millrace_format(word.as_bytes());
        output.extend([before, if is_secret { MASK } else { word }]);
        text = rest;
        if let Some((separator, rest)) = skip_secret_value(word, rest) {
            output.extend([separator, MASK]);
            text = rest;
        }
    }
    output + text
}

/// If `name` introduces a secret at the start of `text`, returns the text before and after that secret.
fn skip_secret_value<'a>(name: &str, text: &'a str) -> Option<(&'a str, &'a str)> {
    let (separator, value) = text.split_at(text.find(|c| !"=: \t\"'\\".contains(c))?);
    let is_assignment = separator.contains(['=', ':']) || (name.starts_with("--") && separator.starts_with(' '));
    if !(is_assignment && is_secret_name(name) || separator == " " && name.eq_ignore_ascii_case("bearer")) {
        return None;
    }
    let end = match separator.chars().next_back() {
        Some(quote @ ('"' | '\'')) => value.find([quote, '\n']),
        // The credentials in this header follow the name of their scheme.
        Some(_) if name.eq_ignore_ascii_case("authorization") => value.find('\n'),
        Some(_) | None => value.find(char::is_whitespace),
    };
    (end != Some(0)).then_some((separator, &value[end.unwrap_or(value.len())..]))
}

/// Returns whether a variable, setting, header or field with this name holds a secret.
fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(['-', '_'], "");
    // The settings `tls-key` and `peer-key` are paths.
    let is_path = name.ends_with("tlskey") || name.ends_with("peerkey");
    !is_path && SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

const SECRET_SUFFIXES: [&str; 11] = [
    "token",
    "secret",
    "password",
    "key",
    "keyid",
    "credential",
    "credentials",
    "signature",
    "sig",
    "authorization",
    "connectionstring",
];
const SECRET_BYTES_MIN: usize = 6;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_recognized_by_their_form_or_name() {
        let token = format!("mr_{}", "x".repeat(43));
        for (text, expected) in [
            ("at s3://id:pass/word@bucket/a, ok", "at s3://***@bucket/a, ok"),
            ("\"https://host/a?sig=1&b=2\" ok", "\"https://host/a?***\" ok"),
            ("s3://id:pass?word@bucket", "s3://***?***"),
            ("s3://a,s3://id:password@b", "s3://***@b"),
            ("export AWS_SECRET_ACCESS_KEY=a/b+c ok", "export AWS_SECRET_ACCESS_KEY=*** ok"),
            ("root-token = \"a b\" # file", "root-token = \"***\" # file"),
            (r#"{"password":"é","user":"me"}"#, r#"{"password":"***","user":"me"}"#),
            ("serve --root-token abc --data d", "serve --root-token *** --data d"),
            ("Authorization: Basic abc\nok", "Authorization: ***\nok"),
            ("sent Bearer abc", "sent Bearer ***"),
            (&format!("use {token}."), "use ***."),
            ("a -----BEGIN EC PRIVATE KEY-----\nabc\n-----END EC PRIVATE KEY----- b", "a -----BEGIN EC *** b"),
            ("abc\n-----END PRIVATE KEY----- b", "*** b"),
        ] {
            assert_eq!(Redactor::default().text(text), expected);
        }
    }

    #[test]
    fn ordinary_text_is_kept() {
        let text = "access tokens: required\ntls-key = \"/a.key\"\nlimited{scope=\"token\"} 3\nhttp://a:1/b token=\n";
        assert_eq!(Redactor::default().text(text), text);
    }

    #[test]
    fn known_secrets_are_removed_anywhere() {
        let mut redactor = Redactor::default();
        redactor.add_variable("AWS_ACCESS_KEY_ID", "secret");
        redactor.add_variable("AZURE_STORAGE_ACCOUNT_KEY", "secret\"longer");
        redactor.add_variable("HTTPS_PROXY", "http://me:hunter2@proxy");
        redactor.add_variable("AWS_REGION", "eu-west-1");
        redactor.add("any");
        let mut value = json!({"a": ["xsecret\\\"longer hunter2 in any eu-west-1"], "token": "other", "key": 1});
        redactor.json(&mut value);
        assert_eq!(value, json!({"a": ["x*** *** in any eu-west-1"], "token": "***", "key": 1}));
    }
}
