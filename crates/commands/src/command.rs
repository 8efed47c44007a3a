//! The client commands, as part of the command line of `millrace`.

use std::process::ExitCode;

use crate::kafka::{group, topic};
use crate::records::{append, fence, read, subscribe, trim};
use crate::resources::{basin, consumer, grant, lease, limit, network_policy, stream, token, whoami};
use crate::runtime;

/// A command that acts as a client of a server.
#[derive(Debug, clap::Subcommand)]
pub enum ClientCommand {
    /// Append the lines of standard input to a stream
    ///
    /// Each line becomes one record. A record is sent as soon as its line is complete. It is stored exactly once,
    /// also if it is sent again after a restart or a failover.
    ///
    /// After a failure or Ctrl-C, the command reports how many records were acknowledged, and how many of the following
    /// ones have an unknown outcome. If there are any of those, the exit status is 4.
    ///
    /// With --idempotency-key, the whole input is one atomic batch, and the command is safe to run again.
    Append(append::AppendArgs),
    /// Print the records of a stream
    ///
    /// Each record is printed as one line. The read starts at the first record and ends at the tail, unless options
    /// select another range. After a lost connection, it continues with the next record.
    Read(read::ReadArgs),
    /// Print the last records of a stream, or the position of its tail
    Tail(read::TailArgs),
    /// Print the new records of all streams under a prefix
    ///
    /// Each line has the name of the stream, a tab and the body. Streams that are created later are included, and each
    /// stream is printed in order. The command runs until it is interrupted.
    ///
    /// Line breaks, other control characters and bytes that are not UTF-8 are escaped. With --json, bodies are exact.
    ///
    /// With --consumer, it starts at the positions of that consumer, commits the records that it has printed, and
    /// reconnects for as long as necessary. Otherwise it starts now, and fails if it loses its connection.
    Subscribe(subscribe::SubscribeArgs),
    /// Remove the oldest records of a stream
    Trim(trim::TrimArgs),
    /// Set the fencing token of a stream, so that appends with another token fail
    Fence(fence::FenceArgs),
    /// Create, list, configure and delete basins, which are namespaces for streams
    Basin(basin::BasinArgs),
    /// Create, list, describe, configure and delete streams
    Stream(stream::StreamArgs),
    /// Create, list, describe and delete the consumers that store the positions of subscriptions
    Consumer(consumer::ConsumerArgs),
    /// Manage Kafka topics, and produce and consume their records
    Topic(topic::TopicArgs),
    /// List, describe and delete Kafka consumer groups, and reset their offsets
    ConsumerGroup(group::GroupArgs),
    /// Issue, list and revoke access tokens
    Token(token::TokenArgs),
    /// Add, list and remove the permissions of principals
    Grant(grant::GrantArgs),
    /// Print the principal of this client and its effective permissions
    Whoami(whoami::WhoamiArgs),
    /// Acquire, renew and release the lease that elects the single writer of a stream
    Lease(lease::LeaseArgs),
    /// Create, list and delete the lists of addresses from which an access token works
    NetworkPolicy(network_policy::NetworkPolicyArgs),
    /// Set, list and remove the rate limits of a principal or basin
    Limit(limit::LimitArgs),
    /// Print the audit log, one JSON object per line
    Audit(read::AuditArgs),
}

impl ClientCommand {
    /// Runs the command, and returns its exit status.
    pub fn run(self) -> ExitCode {
        runtime::run_with_worker(async {
            match self {
                Self::Append(args) => append::append(args).await,
                Self::Read(args) => read::read(args).await,
                Self::Tail(args) => read::tail(args).await,
                Self::Subscribe(args) => subscribe::subscribe(args).await,
                Self::Trim(args) => trim::trim(args).await,
                Self::Fence(args) => fence::fence(args).await,
                Self::Basin(args) => basin::run(args).await,
                Self::Stream(args) => stream::run(args).await,
                Self::Consumer(args) => consumer::run(args).await,
                Self::Topic(args) => topic::run(args).await,
                Self::ConsumerGroup(args) => group::run(args).await,
                Self::Token(args) => token::run(args).await,
                Self::Grant(args) => grant::run(args).await,
                Self::Whoami(args) => whoami::run(args).await,
                Self::Lease(args) => lease::run(args).await,
                Self::NetworkPolicy(args) => network_policy::run(args).await,
                Self::Limit(args) => limit::run(args).await,
                Self::Audit(args) => read::audit(args).await,
            }
        })
    }
}
