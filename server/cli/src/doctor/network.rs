//! Checks of the listen addresses and their certificates.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use commands::output::format_timestamp;
use node::settings::listen_address::bind;
use node::settings::ports::PortSettings;
use node::tls::TlsSet;
use peers::mtls::PeerCertificates;
use telemetry::certificates::{ReloadableCertificates, Validity};

use super::outcome::{Check, Outcome, split_advice};
use super::subject::Subject;

const FREE: &str = "free, or in use by this server";
const VALID: &str = "readable, matching its key, and not about to expire";

pub(super) const CHECKS: &[Check] = &[
    Check { name: "client port", wanted: FREE, run: |it| port(it, "listen", Some(*it.settings().listen)) },
    Check { name: "Kafka port", wanted: FREE, run: |it| ports(it, "kafka-listen", it.settings().kafka_ports()) },
    Check {
        name: "monitoring port",
        wanted: FREE,
        run: |it| ports(it, "monitoring-listen", it.settings().monitoring_port()),
    },
    Check { name: "peer port", wanted: FREE, run: |it| port(it, "peer-listen", it.settings().peer_listen.get()) },
    Check { name: "TLS certificate", wanted: VALID, run: tls_certificate },
    Check { name: "peer certificate", wanted: VALID, run: peer_certificate },
];

/// Checks all ports of one kind. `setting` is the usual flag for them.
fn ports(subject: &Subject, setting: &str, ports: impl IntoIterator<Item = PortSettings>) -> Outcome {
    worst(setting, ports.into_iter().map(|it| port(subject, it.setting, Some(it.address))).collect())
}

/// Combines the outcomes with the worst status. There are none if `setting` is not set.
fn worst(setting: &str, outcomes: Vec<Outcome>) -> Outcome {
    let status = outcomes.iter().map(|outcome| outcome.status).max();
    let combined = outcomes.into_iter().filter(|outcome| Some(outcome.status) == status).reduce(|all, next| {
        if all.found == next.found { all } else { Outcome { found: format!("{}; {}", all.found, next.found), ..all } }
    });
    combined.unwrap_or_else(|| Outcome::skip(format!("--{setting} is not set")))
}

fn port(subject: &Subject, setting: &str, address: Option<SocketAddr>) -> Outcome {
    let Some(address) = address else { return Outcome::skip(format!("--{setting} is not set")) };
    let settings = subject.settings();
    let all = settings.ports().into_iter().map(|other| other.address).chain(settings.peer_listen.get());
    if address.port() != 0 && all.filter(|other| *other == address).count() > 1 {
        return Outcome::fail(format!("{address} is set for two listeners"), "give each listener its own port");
    }
    // With 0 workers, this binds without SO_REUSEPORT, so it cannot take connections from a running server.
    let Err(error) = bind(address, 0) else { return Outcome::pass(format!("{address} is free")) };
    let fix = if error.kind() == ErrorKind::AddrInUse {
        let is_own = subject.server().and_then(|process| listens_on(process, address.port()));
        if is_own.unwrap_or_else(|| subject.is_running()) {
            return Outcome::pass(format!("{address} is in use by the running server"));
        }
        format!("stop the other process, or choose another address with --{setting}")
    } else if error.kind() == ErrorKind::PermissionDenied {
        format!("choose a port above 1023 with --{setting}, or grant the server CAP_NET_BIND_SERVICE")
    } else {
        format!("set --{setting} to an address of this machine")
    };
    Outcome::fail(format!("cannot listen on {address}: {error}"), &fix)
}

/// Returns whether a process listens on a TCP port, or `None` if its descriptors are not visible.
fn listens_on(process: u32, port: u16) -> Option<bool> {
    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/{process}/net/{name}")));
    let socket = |line: &str| {
        // The state 0A is LISTEN.
        let [_, local, _, "0A", _, _, _, _, _, inode, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        local.ends_with(&format!(":{port:04X}")).then(|| format!("socket:[{inode}]"))
    };
    let sockets: Vec<String> = tables.iter().flatten().flat_map(|table| table.lines()).filter_map(socket).collect();
    let descriptors = fs::read_dir(format!("/proc/{process}/fd")).ok()?.flatten();
    let mut targets = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).peekable();
    targets.peek()?;
    Some(targets.any(|target| sockets.iter().any(|socket| target.as_os_str() == socket.as_str())))
}

fn tls_certificate(subject: &Subject) -> Outcome {
    let loaded = match TlsSet::load(subject.settings()) {
        Ok(loaded) => loaded.certificates(),
        Err(error) => return certificate("tls-cert", Err(error)),
    };
    let mut outcomes: Vec<_> = loaded.into_iter().map(|files| certificate("tls-cert", Ok(Some(files)))).collect();
    if subject.settings().tls_self_signed {
        outcomes.push(Outcome::warn("a self-signed certificate", "for production, set --tls-cert and --tls-key"));
    }
    worst("tls-cert", outcomes)
}

fn peer_certificate(subject: &Subject) -> Outcome {
    let settings = subject.settings();
    let loaded = PeerCertificates::load([&settings.peer_cert, &settings.peer_key, &settings.peer_ca]);
    certificate("peer-cert", loaded.map(|files| files.map(|files| files as Arc<dyn ReloadableCertificates>)))
}

fn certificate(setting: &str, loaded: anyhow::Result<Option<Arc<dyn ReloadableCertificates>>>) -> Outcome {
    match loaded {
        Ok(None) => Outcome::skip(format!("--{setting} is not set")),
        Ok(Some(certificates)) => {
            let name = certificates.files().cert.display().to_string();
            judge_validity(&name, certificates.validity(), (telemetry::clock::now_ms() / 1000).cast_signed())
        }
        Err(error) => {
            let message = format!("{error:#}");
            let (found, fix) = split_advice(&message, "provide matching PEM files that the server's user can read");
            Outcome::fail(found, fix)
        }
    }
}

fn judge_validity(name: &str, validity: Validity, now_s: i64) -> Outcome {
    let date = |unix_s: i64| format_timestamp(unix_s.max(0).unsigned_abs().saturating_mul(1000));
    let Validity { from_s, until_s } = validity;
    match validity.expiry_warning(now_s) {
        _ if now_s < from_s => Outcome::fail(format!("{name} is not valid before {}", date(from_s)), "check the clock"),
        _ if now_s > until_s => Outcome::fail(format!("{name} expired at {}", date(until_s)), "renew the certificate"),
        Some(warning) => Outcome::warn(format!("{name} {warning}"), "renew the certificate"),
        None => Outcome::pass(format!("{name} is valid until {}", date(until_s))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::outcome::Status;
    use super::*;

    #[test]
    fn a_certificate_passes_only_in_the_main_part_of_its_validity() {
        let status = |now_s| judge_validity("file", Validity { from_s: 1000, until_s: 2000 }, now_s).status;
        assert_eq!([999, 1500, 1950, 2001].map(status), [Status::Fail, Status::Pass, Status::Warn, Status::Fail]);
    }
}
