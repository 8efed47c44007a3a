//! Tests that several grants permit the union of what each permits, and never more.

use proptest::prelude::*;

use super::*;
use crate::name::{BasinName, StreamName};
use crate::operation::Operation::{AlterGrants, Append, ConsumeGroup, IssueAccessToken, ListBasins, Read};

fn on_streams(operation: Operation, basin: &str, prefix: &str) -> Grant {
    Grant {
        operations: Operations::of(&[operation]),
        basins: Some(ResourceSet::Exact(basin.into())),
        streams: Some(ResourceSet::Prefix(prefix.into())),
        ..Grant::default()
    }
}

#[test]
fn an_operation_of_one_grant_does_not_apply_to_a_resource_of_another() {
    let index = GrantIndex::new(&[on_streams(Read, "basin-one", "orders/"), on_streams(Append, "basin-two", "bills/")]);
    let on = |basin: &str, stream: &str| {
        let basin = BasinName::try_from(basin).unwrap();
        let stream = StreamName::try_from(stream).unwrap();
        index.operations_on(AccessTarget::stream(&basin, &stream))
    };
    assert_eq!(on("basin-one", "orders/0"), Operations::of(&[Read]));
    assert_eq!(on("basin-two", "bills/0"), Operations::of(&[Append]));
    assert!(on("basin-one", "bills/0").is_empty() && on("basin-two", "orders/0").is_empty());
    assert!(index.holds(&on_streams(Read, "basin-one", "orders/eu/")));
    assert!(!index.holds(&on_streams(Append, "basin-one", "orders/")));
    assert!(!index.holds(&on_streams(Read, "basin-one", "orders")));
}

#[test]
fn a_grant_needs_resources_for_each_of_its_operations() {
    let with = |operation| Grant { operations: Operations::of(&[operation]), ..on_streams(Read, "basin-one", "") };
    assert_eq!((with(Read).validate(), Grant::all().validate()), (Ok(()), Ok(())));
    for (grant, expected) in [
        (with(ConsumeGroup), "`consume-group` has no effect, because the grant includes no consumer group"),
        (Grant { basins: None, ..with(Read) }, "includes no basin"),
        (Grant { streams: Some(ResourceSet::Exact("".into())), ..with(Read) }, "includes no stream"),
        (Grant { groups: Some(ResourceSet::Exact("g".repeat(256).into())), ..with(Read) }, "255 bytes"),
        (Grant::default(), "at least one operation"),
    ] {
        assert!(grant.validate().is_err_and(|reason| reason.contains(expected)), "{grant:?}");
    }
}

const OPERATIONS: [Operation; 6] = [Read, Append, ConsumeGroup, ListBasins, IssueAccessToken, AlterGrants];

fn set() -> impl Strategy<Value = Option<ResourceSet>> {
    let set = |(is_exact, text): (bool, String)| {
        if is_exact { ResourceSet::Exact(text.into()) } else { ResourceSet::Prefix(text.into()) }
    };
    proptest::option::weighted(0.9, (any::<bool>(), "[aé]{0,2}").prop_map(set))
}

fn grant() -> impl Strategy<Value = Grant> {
    let operations = proptest::sample::subsequence(OPERATIONS.to_vec(), 1..3);
    (operations, set(), set(), set(), set()).prop_map(|(operations, basins, streams, groups, principals)| Grant {
        operations: Operations::of(&operations),
        basins,
        streams,
        groups,
        transactional_ids: None,
        principals,
        consumers: None,
    })
}

proptest! {
    #[test]
    fn the_index_agrees_with_its_grants_and_holds_nothing_wider(
        grants in proptest::collection::vec(grant(), 0..12),
        other in grant(),
        targets in proptest::collection::vec((set(), 0..4usize, set()), 50),
    ) {
        let index = GrantIndex::new(&grants);
        prop_assert!(grants.iter().all(|grant| index.holds(grant)));
        for (basins, kind, names) in &targets {
            let on = AccessTarget::default().in_basins(basins.as_ref());
            let on = on.with_names(ResourceKind::ALL[*kind], names.as_ref());
            let expected = grants.iter().map(|grant| grant.operations_on(on)).fold(Operations::NONE, Operations::union);
            prop_assert_eq!(index.operations_on(on), expected);
            prop_assert!(!index.holds(&other) || expected.has_all(other.operations_on(on)));
        }
    }
}
