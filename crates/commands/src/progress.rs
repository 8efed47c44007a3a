//! Progress indicators for long operations.
//!
//! An indicator is drawn on standard error, and only if that is a terminal. It disappears when its last clone is
//! dropped. To print while it is visible, use [`Progress::suspend`].

use std::time::Duration;

pub use indicatif::ProgressBar as Progress;
use indicatif::{ProgressDrawTarget, ProgressStyle};

/// Starts an indicator for an operation whose progress cannot be counted.
#[must_use]
pub fn spinner(message: &str) -> Progress {
    start(message, None, "{spinner} {msg} ({elapsed})")
}

/// Starts an indicator that counts bytes, up to `total` if that is known.
#[must_use]
pub fn bytes(message: &str, total: Option<u64>) -> Progress {
    let template = match total {
        Some(_) => "{msg} [{bar:24}] {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left",
        None => "{spinner} {msg}: {bytes}, {bytes_per_sec} ({elapsed})",
    };
    start(message, total, template)
}

/// Starts an indicator that counts items, up to `total` if that is known.
#[must_use]
pub fn items(message: &str, total: Option<u64>) -> Progress {
    let template = match total {
        Some(_) => "{msg} [{bar:24}] {human_pos} of {human_len}, {eta} left",
        None => "{spinner} {msg}: {human_pos} ({elapsed})",
    };
    start(message, total, template)
}

/// Starts an indicator that counts `total` steps. Its message comes last, so that it may change in length.
#[must_use]
pub fn steps(total: u64) -> Progress {
    start("", Some(total), "{elapsed_precise} [{bar:20}] {pos}/{len} {wide_msg}")
}

fn start(message: &str, total: Option<u64>, template: &str) -> Progress {
    let style = ProgressStyle::with_template(template).expect("the templates are valid").progress_chars("=> ");
    let progress = Progress::with_draw_target(total, ProgressDrawTarget::stderr())
        .with_style(style)
        .with_message(message.to_owned());
    if !progress.is_hidden() {
        progress.enable_steady_tick(Duration::from_millis(100));
    }
    progress
}
