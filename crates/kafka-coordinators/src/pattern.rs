//! Regular expressions that clients send to select topics or transactional IDs.

use model::kafka::ErrorCode;
use regex_lite::{Regex, RegexBuilder};

/// Compiles a pattern that must match a whole name, as in Kafka, to a program of at most `program_bytes_max`.
///
/// Matching takes memory for every pair of a state and a capture group. A pattern with many groups must therefore have
/// a smaller program.
///
/// # Errors
///
/// `INVALID_REGULAR_EXPRESSION` if the pattern is malformed or too complex.
pub(crate) fn compile(pattern: &str, program_bytes_max: usize) -> Result<Regex, ErrorCode> {
    let build = |pattern: &str, bytes_max| {
        RegexBuilder::new(pattern).size_limit(bytes_max).build().map_err(|_| ErrorCode::InvalidRegularExpression)
    };
    // The pattern must be valid by itself, or its parentheses could pair with the added ones, as in `a)(b`.
    let groups_count = build(pattern, program_bytes_max)?.captures_len();
    build(&format!(r"\A(?:{pattern})\z"), program_bytes_max * FREE_GROUPS / groups_count.max(FREE_GROUPS))
}

/// The number of capture groups up to which a program may have its full size.
const FREE_GROUPS: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_capture_groups_need_a_small_program() {
        let alternatives: Vec<_> = (0..50).map(|number| format!("(orders-{number})")).collect();
        assert!(compile(&alternatives.join("|"), 256 << 10).unwrap().is_match("orders-49"));
        assert!(compile(&"()".repeat(1400), 256 << 10).is_err());
    }
}
