//! Running another program for its output, with a time limit.

use std::io::{Read as _, Seek as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use rustix::fs::{MemfdFlags, memfd_create};

/// Runs a program, and returns the first [`OUTPUT_BYTES_MAX`] bytes of its standard output.
///
/// # Errors
///
/// If the program is missing or fails. It is killed if it runs for longer than `timeout`.
pub(crate) fn output(program: &str, arguments: &[&str], timeout: Duration) -> anyhow::Result<String> {
    // Unlike a pipe, a file in memory needs no concurrent reader.
    let mut file = std::fs::File::from(memfd_create("output", MemfdFlags::CLOEXEC)?);
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).stdout(file.try_clone()?).stderr(Stdio::null());
    let mut child = command.spawn().with_context(|| format!("cannot run {program}"))?;
    let deadline = Instant::now() + timeout;
    while child.try_wait()?.is_none() {
        if Instant::now() >= deadline {
            child.kill().and_then(|()| child.wait())?;
            bail!("{program} did not finish within {timeout:?}");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let status = child.wait()?;
    if !status.success() {
        bail!("{program} failed ({status})");
    }
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

const OUTPUT_BYTES_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_that_succeeds_in_time_has_output() {
        let run = |script, timeout_ms| output("sh", &["-c", script], Duration::from_millis(timeout_ms));
        assert_eq!(run("echo text", 60_000).unwrap(), "text\n");
        assert!(run("echo text; false", 60_000).unwrap_err().to_string().contains("failed"));
        assert!(run("exec sleep 60", 50).unwrap_err().to_string().contains("did not finish"));
    }
}
