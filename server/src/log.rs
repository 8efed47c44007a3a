//! The log of `serve`, on stderr. Nothing that is written for humans fails, or makes anybody wait who serves.
//!
//! Lines go through [`queue::Queue`] to a thread of their own. Panics are lines of the log like any other.

mod queue;

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::sync::OnceLock;
use std::time::Duration;

use clap::ValueEnum;
use serde::Deserialize;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use self::queue::Queue;

/// What waits for the log's reader.
static QUEUE: Queue = Queue::new();
/// Set once the log has begun.
static LOG: OnceLock<Log> = OnceLock::new();
/// At the end of the process, lines that were said get this long to be written.
const END_TIME_MAX: Duration = Duration::from_millis(500);
/// What stdout is given to take the banner; then it is left to itself.
const BANNER_TIME_MAX: Duration = Duration::from_millis(500);

/// How a line looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogFormat {
    /// For people.
    Text,
    /// An object in JSON per line.
    Json,
}

struct Log {
    format: LogFormat,
    filter: reload::Handle<EnvFilter, Registry>,
}

/// Reads a filter.
///
/// # Errors
/// When it is none. The text is for the operator.
pub(crate) fn filter(text: &str) -> Result<EnvFilter, String> {
    // A bucket that is away is told of once. Its client has a line for each attempt of each request.
    let directives = if text == "info" { "info,object_store=warn" } else { text };
    EnvFilter::try_new(directives).map_err(|e| {
        format!("the setting `log` is `{text}`, which is no filter ({e}): write a level (error, warn, info, debug, trace, off), or TARGET=LEVEL with commas between them")
    })
}

/// Begins the log: from now on panics go there, too.
///
/// # Errors
/// When there can be no thread. The text is for the operator.
pub(crate) fn start(filter: EnvFilter, format: LogFormat) -> Result<(), String> {
    // A descriptor of our own: the handle of the standard library has a lock, which the writer would keep while it waits.
    let out = io::stderr().as_fd().try_clone_to_owned().map_err(|e| format!("cannot open the log: {e}"))?;
    std::thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || QUEUE.write_all(File::from(out), say_dropped))
        .map_err(|e| format!("cannot start the log's thread: {e}"))?;
    let (filter, handle) = reload::Layer::new(filter);
    let registry = tracing_subscriber::registry().with(filter);
    // What goes wrong in a formatter would go to stderr past the queue.
    let lines = tracing_subscriber::fmt::layer().log_internal_errors(false).with_writer(Lines);
    let begun = match format {
        LogFormat::Text => registry.with(lines.with_ansi(has_colours())).try_init(),
        LogFormat::Json => {
            let lines = lines.json().flatten_event(true).with_thread_names(true);
            registry.with(lines.with_current_span(false).with_span_list(false)).try_init()
        }
    };
    begun.map_err(|e| format!("cannot begin the log: {e}"))?;
    let is_first = LOG.set(Log { format, filter: handle }).is_ok();
    assert!(is_first, "the log begins once");
    std::panic::set_hook(Box::new(log_panic));
    engine::driver::before_exit(end);
    Ok(())
}

/// Puts another filter in force.
///
/// # Errors
/// When there is no log. The text is for the operator.
pub(crate) fn refilter(filter: EnvFilter) -> Result<(), String> {
    let log = LOG.get().ok_or("there is no log")?;
    log.filter.reload(filter).map_err(|e| e.to_string())
}

/// Lines that were dropped since the start.
#[must_use]
pub(crate) fn dropped_total() -> u64 {
    QUEUE.dropped_total()
}

/// Says why the process does not run: in the log, or on stderr while there is none.
pub(crate) fn refuse(status: u8, why: &str) {
    match LOG.get().map(|log| log.format) {
        Some(LogFormat::Json) => tracing::error!(status, "{why}"),
        Some(LogFormat::Text) => QUEUE.push(format!("millrace: {why}\n").as_bytes()),
        // Who reads no stderr is told by the status.
        None => warn_on_stderr(why),
    }
    end();
}

/// For commands that begin no log.
pub(crate) fn warn_on_stderr(warning: &str) {
    writeln!(io::stderr(), "millrace: {warning}").unwrap_or_default();
}

/// Gives lines on their way a moment to arrive.
pub(crate) fn end() {
    if LOG.get().is_some() {
        QUEUE.flush(END_TIME_MAX);
    }
}

/// Ends the process at once, but for its last lines.
pub(crate) fn exit(status: i32) -> ! {
    end();
    std::process::exit(status);
}

/// Writes to stdout, and waits only a moment for whoever reads it.
pub(crate) fn print(text: String) {
    let (told, done) = std::sync::mpsc::channel();
    let printing = move || {
        let mut out = io::stdout().lock();
        // A reader that has gone needs no banner.
        let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
        let _ = told.send(());
    };
    match std::thread::Builder::new().name("banner".to_owned()).spawn(printing) {
        Ok(_) => {
            let _ = done.recv_timeout(BANNER_TIME_MAX);
        }
        Err(error) => tracing::warn!("what is in force cannot be printed: {error}"),
    }
}

/// Colours are for terminals, and for people who want them.
fn has_colours() -> bool {
    let unwanted = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stderr().is_terminal() && !unwanted
}

fn say_dropped(lines: u64) {
    tracing::warn!(lines, "lines of this log were dropped: they could not be written, or nobody read them");
}

/// In place of the standard library's hook, which waits for stderr.
fn log_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("unnamed");
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    let why = panic.payload_as_str().unwrap_or("something that is no text");
    // Only when RUST_BACKTRACE asks for it.
    let backtrace = std::backtrace::Backtrace::capture();
    if backtrace.status() == std::backtrace::BacktraceStatus::Captured {
        tracing::error!(%backtrace, "thread {name} panicked at {place}: {why}");
    } else {
        tracing::error!("thread {name} panicked at {place}: {why}");
    }
}

/// Makes the writer of one line.
struct Lines;

impl MakeWriter<'_> for Lines {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self
    }
}

impl Write for Lines {
    /// A whole line at a time: so the formatter does it.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        QUEUE.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
