//! Descriptive responses to malformed HTTP/1.1 request heads.
//!
//! hyper rejects a head that it cannot parse with a status and no body. `MonitoredSocket` substitutes these responses,
//! so that the client learns the cause.

/// Returns the replacement for `written` if hyper generated that response. Millrace's own responses with these statuses
/// always have a body.
#[must_use]
pub(crate) fn replacement_response(written: &[u8]) -> Option<&'static [u8]> {
    // This runs on every write, and one byte rules out nearly all of them.
    if written.get(STATUS_AT) != Some(&b'4') || !written.starts_with(b"HTTP/1.1 4") {
        return None;
    }
    let text = match written.get(STATUS_AT..STATUS_AT + 4)? {
        b"400 " => NOT_HTTP,
        b"414 " => TARGET_TOO_LONG,
        b"431 " => HEAD_TOO_LARGE,
        _ => return None,
    };
    let is_empty = written.ends_with(b"\r\n\r\n") && written.windows(EMPTY.len()).any(|part| part == EMPTY);
    is_empty.then_some(text)
}

const STATUS_AT: usize = b"HTTP/1.1 ".len();
const EMPTY: &[u8] = b"\r\ncontent-length: 0\r\n";

const NOT_HTTP: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close\r\n\
    content-length: 74\r\n\r\n{\"code\":\"bad_header\",\"message\":\"the request's head is not valid HTTP/1.1\"}";
const TARGET_TOO_LONG: &[u8] = b"HTTP/1.1 414 URI Too Long\r\ncontent-type: application/json\r\nconnection: close\r\n\
    content-length: 88\r\n\r\n{\"code\":\"bad_path\",\"message\":\"the request target is too long: the limit is 65534 bytes\"}";
const HEAD_TOO_LARGE: &[u8] = b"HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: application/json\r\n\
    connection: close\r\ncontent-length: 116\r\n\r\n\
    {\"code\":\"bad_header\",\"message\":\"the request's head is too large: send fewer headers (at most 100), or shorter ones\"}";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_responses_generated_by_hyper_are_replaced() {
        let from_hyper = b"HTTP/1.1 431 Request Header Fields Too Large\r\nconnection: close\r\ncontent-length: 0\r\ndate: x\r\n\r\n";
        assert_eq!(replacement_response(from_hyper), Some(HEAD_TOO_LARGE));
        for from_millrace in [
            b"HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\ncontent-length: 40\r\n\r\n".as_slice(),
            b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
            b"HTTP/1.1 4",
            b"",
            &[b'4'; 100],
        ] {
            assert_eq!(replacement_response(from_millrace), None);
        }
    }

    #[test]
    fn canned_responses_are_well_formed() {
        for response in [NOT_HTTP, TARGET_TOO_LONG, HEAD_TOO_LARGE] {
            let text = std::str::from_utf8(response).expect("text");
            let (head, body) = text.split_once("\r\n\r\n").expect("a head and a body");
            assert!(head.ends_with(&format!("content-length: {}", body.len())), "{}", body.len());
            let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
            assert!(body["code"].is_string() && body["message"].is_string());
        }
    }
}
