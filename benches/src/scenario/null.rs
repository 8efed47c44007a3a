//! The `null` scenario: the same clients against a no-op server. A real result close to this one is limited by the
//! generator, not the server.

use super::sessions::{self, SessionLoad};
use super::{Context, Measurement, unary};
use crate::null_server::NullServer;
use crate::payload::Payload;
use crate::settings::{Endpoint, Protocol};
use crate::unit::Unit;

pub(super) fn run(context: &Context<'_>) -> Vec<Measurement> {
    let server = match NullServer::start(context.settings.threads) {
        Ok(server) => server,
        Err(error) => {
            let mut measure = Measurement::new("null", 0.0, Unit::OPERATIONS_PER_SECOND);
            measure.failures = 1;
            measure.failure_kinds.insert(format!("null server: {error}"), 1);
            return vec![measure];
        }
    };
    let mut settings = context.settings.clone();
    if settings.session == Protocol::IdempotentGrpc {
        // The no-op server has no streams that a writer could locate.
        settings.session = Protocol::Grpc;
    }
    let context = Context { settings: &settings, endpoint: Endpoint::local(server.address), ..context.clone() };
    let small = unary::drive(&context, unary::small_load(&context));
    let load =
        SessionLoad { sessions: 1, window: context.settings.concurrency.unwrap_or(sessions::SINGLE_CONCURRENCY) };
    let payload = Payload::single(context.settings.record_bytes_or(100));
    let single = sessions::drive(&context, load, &payload);
    vec![
        Measurement::new("null/unary-small", small.per_second(small.load.operations), Unit::OPERATIONS_PER_SECOND)
            .with_outcome(&small),
        Measurement::new("null/session-single", single.per_second(single.load.records), Unit::RECORDS_PER_SECOND)
            .with_outcome(&single),
    ]
}
