//! Markdown building blocks for the generated pages. Each block ends with an empty line.

use std::fmt::Display;

/// Returns `text` as a paragraph, wrapped at 120 columns.
pub fn paragraph(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.len() + 1 + word.len() <= COLUMNS_MAX) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n\n"
}

/// Returns a table, or nothing if there are no rows.
pub fn table<const N: usize>(header: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let row = |cells: [String; N]| format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    let body: String = rows.into_iter().map(row).collect();
    if body.is_empty() { body } else { format!("| {} |\n|{}\n{body}\n", header.join(" | "), "---|".repeat(N)) }
}

/// Returns the items as code spans, separated by commas.
pub fn code_list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| format!("`{item}`")).collect::<Vec<_>>().join(", ")
}

/// Converts a help text to one line that ends with a period. Flags, URLs and placeholders become code spans.
pub fn help_text(help: &str) -> String {
    let mut is_in_code = false;
    let words = help.split_whitespace().map(|word| {
        let was_in_code = is_in_code;
        is_in_code ^= word.matches('`').count() % 2 == 1;
        let core = word.trim_start_matches('(').trim_end_matches(['.', ',', ';', ':', ')']);
        let is_code = core.starts_with("--") || core.contains(":/") || core.contains(['<', '=', '*']);
        if is_code && !was_in_code && !word.contains('`') {
            word.replacen(core, &format!("`{core}`"), 1)
        } else {
            word.to_owned()
        }
    });
    let text = words.collect::<Vec<_>>().join(" ");
    if text.is_empty() || text.ends_with('.') { text } else { text + "." }
}

const COLUMNS_MAX: usize = 120;
