//! Tests that a batch is charged to all buckets or none, from any worker, and that rejections carry a retry delay.

use std::sync::atomic::{AtomicU64, Ordering};

use api::ApiError;

use super::*;

const SECOND: u64 = 1_000_000_000;

fn shared(limits: [&str; 3]) -> Arc<SharedLimits> {
    let limits = limits.map(|text| text.parse::<ScopeLimits>().expect("limits"));
    SharedLimits::new(limits.each_ref(), Arc::default())
}

fn limit_keys(shared: &SharedLimits, token: Option<&str>, basin: &str, stream: &str) -> LimitKeys {
    let token = token.map(|id| Principal::try_from(id).expect("a name"));
    let basin = BasinName::try_from(basin).expect("a name");
    let stream = StreamName::try_from(stream).expect("a name");
    shared.keys(token.as_ref().map(|token| (token, Holder::of_principal(token))), Some(&basin), Some(&stream))
}

/// Returns the overrides that follow `previous` when the registry has these limits on appends of principals.
fn overrides(shared: &SharedLimits, previous: &Overrides, rates: &[(&str, u64)]) -> Overrides {
    let entry = |&(name, appends_per_second): &(&str, u64)| {
        let limits = StoredLimits { appends_per_second, burst_ms: 1000, ..StoredLimits::default() };
        (LimitSubject::Principal(name.to_owned()), limits)
    };
    Overrides { version: 1, by_key: shared.limiters_for(&rates.iter().map(entry).collect(), previous) }
}

#[test]
fn an_override_replaces_the_default_and_keeps_its_bucket_when_another_changes() {
    let shared = shared(["appends-per-second=2", "", ""]);
    let admitted_count = |overrides: &Overrides, principal| {
        let keys = limit_keys(&shared, Some(principal), "the-first-basin", "a");
        (0..10).filter(|_| shared.admit(overrides, &keys, 1, RetryMode::Independent, 0).is_ok()).count()
    };
    let first = overrides(&shared, &Overrides::default(), &[("slow", 1), ("fast", 5), ("exempt", 0)]);
    assert_eq!(["slow", "fast", "exempt", "other"].map(|name| admitted_count(&first, name)), [1, 5, 10, 2]);
    let second = overrides(&shared, &first, &[("slow", 1), ("fast", 3)]);
    assert_eq!(["slow", "fast", "exempt"].map(|name| admitted_count(&second, name)), [0, 3, 2]);
}

#[test]
fn only_an_override_of_the_holder_itself_limits_the_sum_of_its_tokens() {
    let shared = shared(["appends-per-second=2", "", ""]);
    let rates = [("app:limited", 3), ("app:limited/b", 0), ("app:other/a", 1)];
    let overrides = overrides(&shared, &Overrides::default(), &rates);
    let admitted_count = |principal| {
        let keys = limit_keys(&shared, Some(principal), "the-first-basin", "a");
        (0..10).filter(|_| shared.admit(&overrides, &keys, 1, RetryMode::Independent, 0).is_ok()).count()
    };
    assert_eq!(["app:limited/a", "app:limited/b", "app:limited/c"].map(admitted_count), [2, 1, 0]);
    assert_eq!(["app:other/a", "app:other/b", "app:other/c"].map(admitted_count), [1, 2, 2]);
}

#[test]
fn each_name_has_its_own_limit_and_all_of_them_count() {
    let shared = shared(["appends-per-second=3", "appends-per-second=2", "appends-per-second=1"]);
    let basin = "the-first-basin";
    let other = "the-other-basin";
    let rejected_by = |token, basin, stream| {
        shared
            .admit(&Overrides::default(), &limit_keys(&shared, token, basin, stream), 1, RetryMode::Independent, 0)
            .err()
            .map(|exceeded| exceeded.scope)
    };
    assert_eq!(rejected_by(Some("t"), basin, "a"), None);
    assert_eq!(rejected_by(Some("t"), basin, "a"), Some(LimitScope::Stream));
    assert_eq!(rejected_by(Some("t"), basin, "b"), None);
    // The rejected batch was not charged, so the token has one append left.
    assert_eq!(rejected_by(Some("t"), basin, "c"), Some(LimitScope::Basin));
    assert_eq!(rejected_by(Some("t"), other, "a"), None);
    assert_eq!(rejected_by(Some("t"), other, "b"), Some(LimitScope::Token));
    assert_eq!(rejected_by(Some("u"), other, "b"), None);
    // The token limit does not apply to anonymous clients.
    assert_eq!(rejected_by(None, "a-third-basin", "a"), None);
}

#[test]
fn rejection_names_the_limit_and_the_retry_delay() {
    let shared = shared(["", "bytes-per-second=3000", "appends-per-second=5"]);
    let limit_keys = limit_keys(&shared, None, "the-first-basin", "a");
    shared
        .admit(&Overrides::default(), &limit_keys, 6000, RetryMode::Independent, 0)
        .expect("a batch beyond the burst");
    let exceeded = shared
        .admit(&Overrides::default(), &limit_keys, 1, RetryMode::Independent, 0)
        .expect_err("the basin is in debt");
    assert_eq!((exceeded.scope, exceeded.kind, exceeded.limit), (LimitScope::Basin, LimitKind::Bytes, 3000));
    let error = ApiError::from(exceeded);
    // The wait is for a debt of 3000 bytes plus one byte; a third of a millisecond rounds up.
    assert_eq!((error.status(), error.retry_after_ms), (429, Some(1001)));
    assert!(error.body_json().starts_with(
        r#"{"code":"rate_limited","message":"this basin exceeded its limit of 3000 metered bytes of appends per second"#
    ));
    assert!(
        shared.admit(&Overrides::default(), &limit_keys, 1, RetryMode::Independent, exceeded.retry_after_ns).is_ok()
    );
}

#[test]
fn sessions_are_counted_for_all_names_or_none() {
    let shared = shared(["sessions=2", "", "sessions=1"]);
    let limits = RateLimiter::new(Arc::clone(&shared), Arc::default());
    let at = |stream| limit_keys(&shared, Some("t"), "the-first-basin", stream);
    let first = limits.acquire_permit(at("a")).expect("a permit");
    let rejection = limits.acquire_permit(at("a")).err().expect("the stream is at its limit");
    assert_eq!((rejection.scope, rejection.kind, rejection.limit), (LimitScope::Stream, LimitKind::Sessions, 1));
    // The rejected session did not count against the token.
    let second = limits.acquire_permit(at("b")).expect("a permit");
    assert_eq!(limits.acquire_permit(at("c")).err().expect("the token is at its limit").scope, LimitScope::Token);
    drop(first);
    let third = limits.acquire_permit(at("a")).expect("the permit was released");
    drop((second, third));
    assert!(limits.acquire_permit(at("b")).is_ok());
}

#[test]
fn concurrent_threads_share_one_limit() {
    let shared = shared(["", "appends-per-second=500", "bytes-per-second=1000000000"]);
    let now_ns = AtomicU64::new(0);
    let admitted = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let limit_keys = limit_keys(&shared, None, "the-first-basin", "a");
                loop {
                    // The threads share one clock, and each read advances it by 100 us.
                    let now = now_ns.fetch_add(100_000, Ordering::Relaxed);
                    if now > 10 * SECOND {
                        break;
                    }
                    if shared.admit(&Overrides::default(), &limit_keys, 1, RetryMode::Independent, now).is_ok() {
                        admitted.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    // A burst of 500, plus 500 per second for ten seconds. Attempts are 20 times as frequent, so almost all capacity is
    // used.
    let admitted = admitted.load(Ordering::Relaxed);
    assert!((5490..=5500).contains(&admitted), "{admitted}");
}
