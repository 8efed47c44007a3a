//! Tests that operations, operation groups and resource sets permit exactly what the S2 API specifies.

use super::*;
use crate::grant::GrantIndex;
use crate::name::{BasinName, StreamName};

/// The operations of each group, by their numbers: account read, account write, basin read, and so on.
const GROUP_NUMBERS: [&[u8]; 6] = [
    &[1, 8, 19, 22, 23, 25, 27],
    &[2, 3, 4, 6, 7, 24, 26, 28],
    &[5, 9, 20],
    &[10, 11, 13],
    &[12, 14, 16, 21],
    &[15, 17, 18],
];

fn exact(name: &str) -> ResourceSet {
    ResourceSet::Exact(name.into())
}

fn prefix(name: &str) -> ResourceSet {
    ResourceSet::Prefix(name.into())
}

#[test]
fn operation_names_and_numbers_match_the_protocol() {
    for (number, op) in (1..).zip(Operation::ALL) {
        assert_eq!(op as u8, number);
        assert_eq!(Operation::parse(op.as_str()), Some(op));
    }
    assert_eq!(Operation::ALL.len(), 41);
    assert_eq!(Operation::parse("Append"), None);
    assert_eq!(Operation::parse(""), None);
}

#[test]
fn each_group_permits_exactly_its_operations() {
    for bits in 0..64u8 {
        let groups = OpGroups::from_bits(bits).expect("six bits");
        assert_eq!(groups.bits(), bits);
        for op in Operation::ALL {
            let expected = (0..6).any(|g| bits & (1 << g) != 0 && GROUP_NUMBERS[g].contains(&(op as u8)));
            assert_eq!(groups.operations().has(op), expected, "{op:?} with {bits:06b}");
        }
    }
    assert_eq!(OpGroups::from_bits(64), None);
    assert!(Operation::ALL.into_iter().all(|op| Operations::EXTENSIONS.has(op) == op.is_extension()));
}

#[test]
fn a_set_is_within_another_when_all_its_names_are() {
    for (ours, theirs, expected) in [
        (exact("a"), exact("a"), true),
        (exact("a"), exact("b"), false),
        (exact("ab"), prefix("a"), true),
        (exact("b"), prefix("a"), false),
        (exact(""), exact("b"), true),
        (exact(""), prefix("b"), true),
        (prefix("ab"), prefix("a"), true),
        (prefix("a"), prefix("ab"), false),
        (prefix(""), prefix(""), true),
        (prefix(""), prefix("a"), false),
        (prefix("a"), exact("a"), false),
        (prefix("a"), exact(""), false),
    ] {
        assert_eq!(ours.is_within(&theirs), expected, "{ours:?} in {theirs:?}");
    }
}

#[test]
fn ids_and_resource_sets_follow_the_naming_rules() {
    for good in ["a", "a/b c", "...", &"x".repeat(96)] {
        assert!(TokenId::try_from(good).is_ok(), "{good}");
    }
    for bad in ["", ".", "..", "a\0", &"x".repeat(97)] {
        assert!(TokenId::try_from(bad).is_err(), "{bad:?}");
    }
    assert!(
        exact("").validate_basins().is_ok()
            && prefix("").validate_basins().is_ok()
            && exact("my-basin").validate_basins().is_ok()
    );
    assert!(exact("short").validate_basins().is_err() && prefix("-").validate_basins().is_err());
    assert!(exact("..").validate_streams().is_err() && prefix("..").validate_streams().is_ok());
    assert!(prefix(&"x".repeat(513)).validate_streams().is_err() && prefix(&"x".repeat(97)).validate_tokens().is_err());
}

#[test]
fn debug_output_hides_the_secret_hash() {
    let debug_output = format!("{:?}", SecretHash([0xab; 32]));
    assert!(!debug_output.contains("171") && !debug_output.to_lowercase().contains("ab"), "{debug_output}");
}

fn token(ops: &[Operation], names: &str) -> AccessToken {
    let all = || Some(prefix(""));
    let ops = Operations::of(ops);
    let scope = Scope { basins: all(), streams: Some(prefix(names)), access_tokens: all(), ops, ..Scope::default() };
    AccessToken::new(TokenId::try_from("id").expect("valid"), SecretHash([0; 32]), scope, 0)
}

/// Returns the names of the operations that a token has on the group and the transactional ID `name`.
fn kafka_operations(token: &AccessToken, name: &str) -> String {
    let index = GrantIndex::new(&token.grants());
    let basin = BasinName::try_from("my-basin").expect("valid");
    let targets = [AccessTarget::group(&basin, name), AccessTarget::transactional_id(&basin, name)];
    let names = targets.into_iter().flat_map(|on| index.operations_on(on).iter()).map(Operation::as_str);
    names.collect::<Vec<_>>().join(" ")
}

#[test]
fn a_scope_permits_its_operations_only_on_the_names_in_its_sets() {
    let basin = BasinName::try_from("my-basin").expect("valid");
    let stream = StreamName::try_from("my-basin").expect("valid");
    for (set, has_name) in [
        (None, false),
        (Some(exact("")), false),
        (Some(prefix("")), true),
        (Some(exact("my-basin")), true),
        (Some(exact("my-")), false),
        (Some(prefix("my-")), true),
        (Some(prefix("other")), false),
    ] {
        let scopes = [
            (Scope { basins: set.clone(), ..Scope::all() }, Operation::DeleteBasin, AccessTarget::basin(&basin)),
            (Scope { basins: set.clone(), ..Scope::all() }, Operation::Read, AccessTarget::stream(&basin, &stream)),
            (Scope { streams: set.clone(), ..Scope::all() }, Operation::Read, AccessTarget::stream(&basin, &stream)),
            (
                Scope { access_tokens: set, ..Scope::all() },
                Operation::IssueAccessToken,
                AccessTarget::principal("my-basin"),
            ),
        ];
        for (scope, operation, on) in scopes {
            let grant = scope.stated_grant();
            assert_eq!(grant.operations_on(on).has(operation), has_name, "{scope:?}");
            assert!(grant.operations_on(AccessTarget::default()).has(operation), "no name is checked");
        }
    }
}

#[test]
fn a_new_token_has_groups_and_transactional_ids_like_its_streams() {
    use Operation::*;
    for (ops, expected) in [
        (&[Read][..], "describe-group describe-transaction"),
        (&[Append], "describe-transaction use-transaction"),
        (&[Read, Append], "describe-group consume-group describe-transaction use-transaction"),
        (
            &[Read, Append, DeleteStream],
            "describe-group consume-group delete-group describe-transaction use-transaction",
        ),
        (&[Read, Append, DescribeGroup, DescribeTransaction], "describe-group describe-transaction"),
    ] {
        let token = token(ops, "team.");
        assert_eq!(kafka_operations(&token, "team.a"), expected);
        assert_eq!(kafka_operations(&token, "other"), "");
    }
}

#[test]
fn only_an_administrator_may_use_consumers_without_naming_their_operations() {
    use Operation::*;
    let basin = BasinName::try_from("my-basin").expect("valid");
    let on = |token: &AccessToken, name: &str| {
        GrantIndex::new(&token.grants()).operations_on(AccessTarget::consumer(&basin, name))
    };
    assert_eq!(on(&token(&Operation::ALL[..24], ""), "any"), Operations::of(&[Consume, ManageConsumers]));
    assert!(on(&token(&Operation::ALL[..24], "team/"), "team/a").is_empty());
    let mut named = token(&[Read, Consume], "team/");
    assert_eq!((on(&named, "team/a"), on(&named, "other")), (Operations::of(&[Consume]), Operations::NONE));
    named.scope.consumers = Some(exact("other"));
    assert_eq!((on(&named, "team/a"), on(&named, "other")), (Operations::NONE, Operations::of(&[Consume])));
}

#[test]
fn auto_prefixing_needs_a_stream_prefix() {
    for (streams, is_valid) in [(None, false), (Some(exact("a")), false), (Some(prefix("a/")), true)] {
        let scope = Scope { streams, ..Scope::default() };
        assert_eq!((scope.check(false), scope.check(true).is_ok()), (Ok(()), is_valid));
    }
}

#[test]
fn a_token_that_lists_every_required_operation_is_an_administrator() {
    let administrator = token(&Operation::ALL[..24], "");
    let other = token(&Operation::ALL[1..28], "");
    assert!(administrator.is_administrator() && !other.is_administrator());
    assert!(administrator.grants()[0].operations.has_all(Operations::EXTENSIONS));
    let expiring = AccessToken { expires_at_ms: Some(1), ..administrator.clone() };
    let lacking = Operations::EXTENSIONS.without(expiring.grants()[0].operations);
    assert_eq!(lacking, Operations::of(&[Operation::AlterGrants]), "it could make its access permanent");
    assert!(!other.grants()[0].operations.has(Operation::AlterGrants));
}
