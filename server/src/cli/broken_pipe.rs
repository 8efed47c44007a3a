//! Quiet exit of command-line tools when the reader of their output closes the pipe (`| head`).

use std::any::Any;
use std::panic;

/// Makes a print to a closed pipe exit the process silently.
///
/// A failed `println!` panics, so a panic hook covers the prints of every crate.
pub(crate) fn exit_on_broken_pipe() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if is_closed_pipe(info.payload()) {
            std::process::exit(EXIT_PIPE);
        }
        previous_hook(info);
    }));
}

/// Recognizes the standard library's panic message for a closed pipe. A test checks that the message has not changed.
fn is_closed_pipe(payload: &(dyn Any + Send)) -> bool {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.is_some_and(|text| text.starts_with("failed printing to std") && text.contains("Broken pipe"))
}

/// The status that a shell reports for SIGPIPE. It is not 0, because the output is incomplete.
const EXIT_PIPE: i32 = 141;
