//! Allowances: the division of a node's log space, streams, and memory for keyed rows and keys among its shards.
//!
//! Each shard is due what it uses plus an equal part of what is free. One shard can therefore grow to nearly the whole
//! limit, and all shards run short at the same time.
//!
//! ```text
//! shard A uses more -> A renews: B still holds the space -> B is notified -> B renews, and deletes free segments
//!                   -> B renews again -> A is notified -> A renews, and gets the space
//! ```
//!
//! A shard receives only what no other shard holds, so the node stays within its limits while an allowance shrinks.
//! Nothing is stored: after a restart, each shard holds the files that it has.
//! See docs/contributors/design/log-space.md#allowances.
//!
//! The exception is the limit on streams, which N shards can exceed by N - 1.
//!
//! Log space is divided among the shards of each drive, so a full drive takes nothing from the others.

use model::ShardId;
use model::planted_bugs::planted;

/// An amount of each resource that the shards of a node share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Resources {
    /// The number of log segments.
    pub segments: u64,
    /// The number of streams.
    pub streams: u64,
    /// Memory for the keyed rows of data groups, in bytes.
    pub keyed_rows_bytes: u64,
    /// Memory for idempotency keys, in bytes.
    pub idempotency_keys_bytes: u64,
}

/// A shard's use of the shared resources.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardUsage {
    /// The amounts that the shard needs. The segments include its reserves, but not those that only cache the tier.
    pub used: Resources,
    /// The segments that the shard keeps for now, however small its next allowance is.
    pub held_segments: u64,
}

/// The log space of one drive, and the shards that share it.
#[derive(Debug, Clone)]
pub struct DriveSpace {
    /// The maximum number of segments on the drive.
    pub segments_max: u64,
    /// The shards on the drive.
    pub shards: Vec<ShardId>,
}

/// The usage and the allowances of all shards of a node.
#[derive(Debug)]
pub struct Ledger {
    limits: Resources,
    drives: Vec<DriveSpace>,
    /// The shards that have not been retired.
    running: Vec<ShardId>,
    accounts: Vec<Account>,
}

#[derive(Debug)]
struct Account {
    usage: ShardUsage,
    initial_segments_max: u64,
    /// `None` before the first renewal.
    allowance: Option<Resources>,
    /// True if the shard was notified to renew its allowance, and has not done so yet.
    is_notified: bool,
}

/// One shard's part of one resource.
#[derive(Debug, Clone, Copy)]
struct Holding {
    used: u64,
    /// The amount that the shard has, or may take without renewing its allowance.
    held: u64,
}

impl Ledger {
    /// Creates the ledger of a node whose shards have `files_counts` segment files.
    ///
    /// Every shard starts with `segments_min`, even if the operator has lowered the limit below what the others hold.
    #[must_use]
    pub fn new(limits: Resources, segments_min: u64, files_counts: &[u64]) -> Self {
        let shards = (0..=u16::MAX).map(ShardId).take(files_counts.len()).collect();
        Self::for_drives(limits, segments_min, files_counts, vec![DriveSpace { segments_max: limits.segments, shards }])
    }

    /// Like [`Ledger::new`], but each of `drives` has its own limit on segments, instead of `limits.segments`.
    #[must_use]
    pub fn for_drives(limits: Resources, segments_min: u64, files_counts: &[u64], drives: Vec<DriveSpace>) -> Self {
        let account = |_| Account {
            usage: ShardUsage::default(),
            initial_segments_max: segments_min,
            allowance: None,
            is_notified: false,
        };
        let mut accounts: Vec<_> = files_counts.iter().map(account).collect();
        for drive in &drives {
            let counts = drive.shards.iter().map(|shard| segments_min.max(files_counts[usize::from(shard.0)]));
            let holdings: Vec<_> = counts.map(|count| Holding { used: count, held: count }).collect();
            for (shard, count) in drive.shards.iter().zip(divide(drive.segments_max, &holdings)) {
                accounts[usize::from(shard.0)].initial_segments_max = count.max(segments_min);
            }
        }
        let running = (0..=u16::MAX).map(ShardId).take(accounts.len()).collect();
        Self { limits, drives, running, accounts }
    }

    /// Gives the streams and the memory of a shard whose drive is offline to the other shards.
    pub fn retire(&mut self, shard: ShardId) {
        self.running.retain(|other| *other != shard);
    }

    /// Returns the limit on segments that a shard has until its first allowance.
    #[must_use]
    pub fn initial_segments_max(&self, shard: ShardId) -> u64 {
        self.accounts[usize::from(shard.0)].initial_segments_max
    }

    /// Records the usage of a shard that has recovered. All shards must do so before the first renewal.
    pub fn register(&mut self, shard: ShardId, usage: ShardUsage) {
        self.accounts[usize::from(shard.0)].usage = usage;
    }

    /// Records a shard's current usage, and returns its allowance. Returns `None` if neither has changed.
    ///
    /// The shard must receive the allowance before any other event, because other shards may get what it gives up at
    /// once.
    pub fn renew(&mut self, shard: ShardId, usage: ShardUsage) -> Option<Resources> {
        let at = usize::from(shard.0);
        let is_same_usage = std::mem::replace(&mut self.accounts[at].usage, usage) == usage;
        let allowance = self.allowances()[at];
        let account = &mut self.accounts[at];
        account.is_notified = false;
        let is_same_allowance = account.allowance.replace(allowance) == Some(allowance);
        (!is_same_usage || !is_same_allowance).then_some(allowance)
    }

    /// Returns the shards that must be notified to renew their allowances. Each is returned once until it has done so.
    pub fn take_outdated(&mut self) -> Vec<ShardId> {
        let allowances = self.allowances();
        let mut outdated = Vec::new();
        for &shard in &self.running {
            let account = &mut self.accounts[usize::from(shard.0)];
            let allowance = allowances[usize::from(shard.0)];
            if account.allowance != Some(allowance) && !std::mem::replace(&mut account.is_notified, true) {
                outdated.push(shard);
            }
        }
        outdated
    }

    /// Returns the allowance that each shard would get if it were the next to renew.
    fn allowances(&self) -> Vec<Resources> {
        let of = |shards: &[ShardId], limit: u64, amount: fn(Resources) -> u64, kept: fn(ShardUsage) -> u64| {
            let holding = |shard: &ShardId| {
                let account = &self.accounts[usize::from(shard.0)];
                let initial = Resources { segments: account.initial_segments_max, ..Resources::default() };
                let allowed = amount(account.allowance.unwrap_or(initial));
                Holding { used: amount(account.usage.used), held: kept(account.usage).max(allowed) }
            };
            divide(limit, &shards.iter().map(holding).collect::<Vec<_>>())
        };
        let mut allowances = vec![Resources::default(); self.accounts.len()];
        for drive in &self.drives {
            let segments = of(&drive.shards, drive.segments_max, |all| all.segments, |usage| usage.held_segments);
            for (shard, segments) in drive.shards.iter().zip(segments) {
                allowances[usize::from(shard.0)].segments = segments;
            }
        }
        let shards = &self.running[..];
        let rows_bytes_max = self.limits.keyed_rows_bytes;
        let streams = of(shards, self.rounded_streams_limit(), |all| all.streams, |usage| usage.used.streams);
        let rows = of(shards, rows_bytes_max, |all| all.keyed_rows_bytes, |usage| usage.used.keyed_rows_bytes);
        let keys_bytes_max = self.limits.idempotency_keys_bytes;
        let keys = of(shards, keys_bytes_max, |all| all.idempotency_keys_bytes, |it| it.used.idempotency_keys_bytes);
        for (at, shard) in shards.iter().enumerate() {
            let allowance = &mut allowances[usize::from(shard.0)];
            allowance.streams = streams[at];
            allowance.keyed_rows_bytes = rows[at];
            allowance.idempotency_keys_bytes = keys[at];
        }
        allowances
    }

    /// Returns the limit on streams, raised until the free ones divide evenly. A client cannot choose the shard of a
    /// stream, so each shard must be able to take the last one.
    fn rounded_streams_limit(&self) -> u64 {
        let used: u64 = self.running.iter().map(|shard| self.accounts[usize::from(shard.0)].usage.used.streams).sum();
        let free = self.limits.streams.saturating_sub(used);
        let shards_count = self.running.len().max(1) as u64;
        self.limits.streams.saturating_add((shards_count - free % shards_count) % shards_count)
    }
}

/// Returns for each shard what it uses plus an equal part of what is free, as far as the others do not hold that.
fn divide(limit: u64, holdings: &[Holding]) -> Vec<u64> {
    let free = limit.saturating_sub(holdings.iter().map(|holding| holding.used).sum());
    // Without a limit, the allowances add up to `u64::MAX`, and a shard can hold more than its allowance.
    let held: u128 = holdings.iter().map(|holding| u128::from(holding.held)).sum();
    let shards_count = holdings.len() as u64;
    let allowance = |(shard, holding): (u64, &Holding)| {
        let due = holding.used + free / shards_count + u64::from(shard < free % shards_count);
        let held_by_others = u64::try_from(held - u128::from(holding.held)).unwrap_or(u64::MAX);
        planted!(due.min(limit.saturating_sub(held_by_others)), GrantIgnoresHeld => due)
    };
    (0..).zip(holdings).map(allowance).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: Resources =
        Resources { segments: 100, streams: u64::MAX, keyed_rows_bytes: 1000, idempotency_keys_bytes: 0 };

    fn usage(segments: u64, held_segments: u64) -> ShardUsage {
        ShardUsage {
            used: Resources { segments, streams: segments, keyed_rows_bytes: 10 * segments, ..LIMITS },
            held_segments,
        }
    }

    fn allowances(limit: u64, shards: &[(u64, u64)]) -> Vec<u64> {
        divide(limit, &shards.iter().map(|&(used, held)| Holding { used, held }).collect::<Vec<_>>())
    }

    #[test]
    fn a_shard_gets_what_it_uses_and_an_equal_part_of_the_rest() {
        assert_eq!(allowances(100, &[(4, 4), (60, 60), (4, 4)]), [15, 71, 14]);
        assert_eq!(allowances(100, &[(4, 4), (96, 96)]), [4, 96]);
        assert_eq!(allowances(100, &[(103, 102)]), [100]);
    }

    #[test]
    fn a_shard_gets_nothing_that_another_still_holds() {
        assert_eq!(allowances(100, &[(40, 50), (4, 50)]), [50, 32]);
        assert_eq!(allowances(100, &[(40, 50), (4, 45)]), [55, 32]);
    }

    #[test]
    fn shards_start_with_their_files_but_not_with_spare_segments() {
        let initial = |files_counts: &[u64]| -> Vec<u64> {
            Ledger::new(LIMITS, 4, files_counts).accounts.iter().map(|account| account.initial_segments_max).collect()
        };
        assert_eq!(initial(&[0, 0]), [50, 50]);
        assert_eq!(initial(&[90, 3]), [93, 7]);
        assert_eq!(initial(&[102]), [100]);
        assert_eq!(initial(&[150, 0]), [96, 4]);
    }

    #[test]
    fn a_shard_is_notified_once_and_only_if_its_allowance_would_change() {
        let first = ShardId(0);
        let second = ShardId(1);
        let mut ledger = Ledger::new(LIMITS, 4, &[0, 0]);
        for shard in [first, second] {
            ledger.register(shard, usage(4, 4));
        }
        assert!(ledger.renew(first, usage(4, 4)).is_some() && ledger.renew(second, usage(4, 4)).is_some());
        assert_eq!((ledger.renew(first, usage(4, 4)), ledger.take_outdated()), (None, vec![]));
        ledger.renew(first, usage(24, 24));
        assert_eq!((ledger.take_outdated(), ledger.take_outdated()), (vec![second], vec![]));
        ledger.renew(second, usage(4, 4));
        assert_eq!(ledger.take_outdated(), [first]);
        let allowance = ledger.renew(first, usage(24, 24)).expect("the allowance has changed");
        assert_eq!((allowance.segments, allowance.keyed_rows_bytes, ledger.take_outdated()), (60, 600, vec![]));
    }

    #[test]
    fn a_full_drive_takes_no_segments_from_another_and_a_retired_shard_gives_up_its_rows() {
        let drive = |segments_max, shards: &[u16]| DriveSpace {
            segments_max,
            shards: shards.iter().copied().map(ShardId).collect(),
        };
        let mut ledger = Ledger::for_drives(LIMITS, 4, &[0, 40, 0], vec![drive(60, &[0, 2]), drive(40, &[1])]);
        ledger.register(ShardId(1), usage(40, 40));
        let allowances = |ledger: &Ledger| {
            ledger.allowances().iter().map(|it| (it.segments, it.keyed_rows_bytes)).collect::<Vec<_>>()
        };
        assert_eq!(allowances(&ledger), [(30, 200), (40, 600), (30, 200)]);
        ledger.retire(ShardId(1));
        assert_eq!(allowances(&ledger), [(30, 500), (40, 0), (30, 500)]);
    }

    #[test]
    fn every_shard_can_take_the_last_free_stream() {
        let mut ledger = Ledger::new(Resources { streams: 10, ..LIMITS }, 4, &[0; 16]);
        // Only shard 5 has streams.
        for (used, room) in [(0, 1), (10, 0), (9, 1)] {
            let used_by = |shard: u16| if shard == 5 { used } else { 0 };
            for shard in (0..3).flat_map(|_| 0..16) {
                let used = Resources { streams: used_by(shard), ..Resources::default() };
                ledger.renew(ShardId(shard), ShardUsage { used, held_segments: 0 });
            }
            let allowed: Vec<_> = ledger.allowances().iter().map(|allowance| allowance.streams).collect();
            assert_eq!(allowed, (0..16).map(|shard| used_by(shard) + room).collect::<Vec<_>>());
        }
    }

    proptest! {
        #[test]
        fn renewals_in_any_order_stay_within_the_limit_and_converge(
            steps in prop::collection::vec((0..4_u16, 0..=100_u64, 0..=100_u64), 0..60),
        ) {
            let mut ledger = Ledger::new(LIMITS, 4, &[0; 4]);
            let mut held = [25; 4];
            let mut used = [0; 4];
            for (shard, used_percent, kept_percent) in steps {
                let at = usize::from(shard);
                used[at] = held[at] * used_percent / 100;
                let kept = used[at].max(held[at] * kept_percent / 100);
                if let Some(allowance) = ledger.renew(ShardId(shard), usage(used[at], kept)) {
                    held[at] = allowance.segments.max(kept);
                }
                prop_assert!(held.iter().sum::<u64>() <= LIMITS.segments, "{held:?}");
            }
            for at in (0..4).chain(0..4).chain(0..4) {
                let used = used[usize::from(at)];
                if let Some(allowance) = ledger.renew(ShardId(at), usage(used, used)) {
                    held[usize::from(at)] = allowance.segments;
                }
            }
            let free = LIMITS.segments - used.iter().sum::<u64>();
            prop_assert!(held.iter().zip(used).all(|(held, used)| *held >= used + free / 4), "{held:?}");
            prop_assert!(ledger.take_outdated().is_empty());
        }
    }
}
