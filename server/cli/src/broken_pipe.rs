//! Quiet exit of command-line tools when the reader of their output closes the pipe (`| head`).

use std::panic;

use commands::output::{EXIT_FAILURE, EXIT_PIPE, note};

/// Makes a print to a closed pipe exit the process silently, and any other failed print exit it with an error.
///
/// A failed `println!` panics, so a panic hook covers the prints of every crate.
pub fn exit_on_broken_pipe() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // A test checks that the standard library's message has not changed.
        match info.payload_as_str().filter(|text| text.starts_with("failed printing to std")) {
            Some(text) if text.contains("Broken pipe") => std::process::exit(EXIT_PIPE.into()),
            Some(text) => {
                note(&format!("error: {text}"));
                std::process::exit(EXIT_FAILURE.into());
            }
            None => previous_hook(info),
        }
    }));
}
