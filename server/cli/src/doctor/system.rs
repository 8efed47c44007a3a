//! Checks of the settings, the kernel and the clock.

use std::fs;

use engine::driver::choose_driver;
use node::init_file::InitFile;
use node::root_token_output::RootTokenOutput;
use node::settings::Settings;
use telemetry::log;

use super::outcome::{Check, Outcome, split_advice};
use super::subject::Subject;
use crate::{external, sizing};

pub(super) const CHECKS: &[Check] = &[
    Check { name: "settings", wanted: "valid settings without warnings", run: settings },
    Check { name: "io_uring", wanted: "available for log I/O", run: io_uring },
    Check { name: "clock", wanted: "synchronized, because timestamps and retention depend on it", run: clock },
];

fn settings(subject: &Subject) -> Outcome {
    let loaded = &subject.loaded;
    if let Err(error) = validate(subject.settings()) {
        let message = loaded.with_source(format!("{error:#}"));
        let (found, fix) = split_advice(&message, "correct the setting; see `millrace serve --help`");
        return Outcome::fail(found, fix);
    }
    match (loaded.warnings.as_slice(), &loaded.file) {
        ([], _) if subject.has_server_flags => Outcome::pass("valid, with the flags of the running server"),
        ([], Some(file)) => Outcome::pass(format!("valid, with the file {}", file.path().display())),
        ([], None) => Outcome::pass("valid, without a settings file"),
        (warnings, _) => {
            Outcome::warn(warnings.join("; "), "correct each setting, variable or file that is named above")
        }
    }
}

/// Validates what `serve --check-config` does, except for the certificates, which have checks of their own.
fn validate(settings: &Settings) -> anyhow::Result<()> {
    settings.check()?;
    RootTokenOutput::from_settings(settings).check()?;
    log::parse_filter(&settings.log_filter)?;
    InitFile::load(&settings.init_file).map(drop)
}

fn io_uring(subject: &Subject) -> Outcome {
    const FIX: &str = "allow io_uring in the seccomp profile, and set the sysctl kernel.io_uring_disabled to 0";
    match choose_driver(sizing::requested_driver(subject.settings())) {
        Ok(driver) if driver.has_ring => {
            let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
            Outcome::pass(format!("available on Linux {}", release.trim()))
        }
        Ok(driver) => Outcome::warn(driver.reason, FIX),
        Err(error) => {
            let message = error.to_string();
            let (found, fix) = split_advice(&message, FIX);
            Outcome::fail(found, fix)
        }
    }
}

/// Queries the time services, because reading the kernel's own flag would require `unsafe`.
fn clock(subject: &Subject) -> Outcome {
    let query = |program, arguments| external::output(program, arguments, subject.timeout / 3).ok();
    let is_synchronized = match query("timedatectl", &["status"][..]) {
        Some(status) => Some(status.contains("synchronized: yes")),
        None => query("chronyc", &["-c", "tracking"]).map(|status| !status.contains("Not synchronised")),
    };
    let now = commands::output::format_timestamp(telemetry::clock::now_ms());
    match is_synchronized {
        Some(true) => Outcome::pass(format!("{now}, synchronized")),
        Some(false) => Outcome::warn(format!("{now}, not synchronized"), "enable chrony or systemd-timesyncd"),
        None => Outcome::skip(format!("{now}; neither timedatectl nor chronyc reports whether it is synchronized")),
    }
}
