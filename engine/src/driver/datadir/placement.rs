//! The numbers of groups and shards of a data directory: how they are chosen, and which combinations are valid.

use model::placement::{GROUPS_COUNT_MAX, Placement};

use crate::driver::config::{NodeConfig, SHARDS_MAX};
use crate::driver::datadir::layout::Layout;
use crate::driver::start_error::StartError;
use crate::driver::startup_report::pluralize;
use crate::shard::GROUPS_MAX;

/// Returns the placement of a new data directory. With drives, it counts only their shards, at least one for each.
pub(super) fn choose(config: &NodeConfig) -> Result<Placement, StartError> {
    let by_shards =
        GROUPS_PER_SHARD * u32::from(config.shards.unwrap_or(config.shards_default).max(drives_count(config)));
    with_groups(config, config.shards_default, config.groups.or(config.groups_default).unwrap_or(by_shards))
}

/// Returns the placement of an unused directory with `shards_count` shards, in a cluster with `groups_count` groups.
pub(super) fn adopt(config: &NodeConfig, shards_count: u16, groups_count: u32) -> Result<Placement, StartError> {
    if let Some(requested) = config.groups.filter(|requested| *requested != groups_count) {
        return Err(StartError::Settings(format!(
            "--raft-groups is {requested}, but the cluster has {}. Start the node without --raft-groups",
            pluralize(groups_count.into(), "Raft group")
        )));
    }
    with_groups(config, shards_count, groups_count)
}

/// Rejects settings that differ from an existing data directory, except more shards, which a cluster node may add.
/// Returns a warning if the drives have needed more shards than `config` sets.
pub(super) fn check_recorded(
    config: &NodeConfig,
    groups_count: u32,
    layout: &Layout,
) -> Result<Option<String>, StartError> {
    if let Some(requested) = config.groups.filter(|requested| *requested != groups_count) {
        return Err(mismatch(config, "Raft group", requested, groups_count));
    }
    let count = layout.data_shards_count();
    match config.shards.filter(|requested| *requested < count) {
        Some(requested) if layout.drives.is_empty() => Err(mismatch(config, "shard", requested.into(), count.into())),
        Some(requested) if usize::from(count) > layout.drives.len() => {
            Ok(Some(format!("the node has {count} shards and cannot have fewer; --shards {requested} is ignored")))
        }
        Some(_) | None => Ok(None),
    }
}

/// Returns the error for a setting that requests `requested` shards or groups instead of `count`.
pub(super) fn mismatch(config: &NodeConfig, noun: &str, requested: u32, count: u32) -> StartError {
    let flag = format!("{noun}s").to_lowercase().replace(' ', "-");
    let exception = if noun == "shard" { ", except that a cluster node may add some" } else { "" };
    let reason = format!(
        "it was created with {}, but --{flag} is {requested}. The number of {noun}s cannot be changed{exception}: set \
         --{flag} to {count} or omit it",
        pluralize(count.into(), noun)
    );
    StartError::Directory { dir: config.dir.clone(), reason }
}

/// Rejects a layout with too many shards.
pub(super) fn check_total(shards_count: usize) -> Result<(), StartError> {
    if shards_count > SHARDS_MAX.into() {
        return Err(StartError::Settings(format!(
            "the node would have {shards_count} shards, but at most {SHARDS_MAX} are possible. Lower --shards, or use \
             fewer drives"
        )));
    }
    Ok(())
}

/// Returns a valid placement with `groups_count` groups. Unless `config` sets the number of shards, that is
/// `shards_default`, or less if some shard of an initial member would have no group.
///
/// Only an initial member starts with every group. On any other node, the two numbers are independent.
fn with_groups(config: &NodeConfig, shards_default: u16, groups_count: u32) -> Result<Placement, StartError> {
    let is_initial_member = config.membership.is_initial_member();
    let shards_max = u16::try_from(groups_count).ok().filter(|_| is_initial_member).unwrap_or(u16::MAX);
    let shards_count = config.shards.unwrap_or(shards_default.min(shards_max)).max(drives_count(config));
    let groups = pluralize(groups_count.into(), "Raft group");
    let shards = pluralize(shards_count.into(), "shard");
    let shards_min = groups_count.div_ceil(GROUPS_MAX.into());
    let problem = if !(1..=GROUPS_COUNT_MAX).contains(&groups_count) {
        format!("the number of Raft groups is {groups_count}, but must be from 1 to {GROUPS_COUNT_MAX}")
    } else if is_initial_member && groups_count < drives_count(config).into() {
        format!("{groups} cannot fill {} drives. Raise --raft-groups, or use fewer drives", config.drives.len())
    } else if is_initial_member && groups_count < shards_count.into() {
        format!(
            "{groups} cannot fill {shards}, because every shard needs one. Create the data directory with --shards \
             {groups_count} or fewer"
        )
    } else if is_initial_member && shards_min > shards_count.into() {
        format!(
            "{groups} do not fit on {shards}, because a shard holds at most {GROUPS_MAX}. Create the data directory \
             with --shards {shards_min} or more"
        )
    } else {
        return Ok(Placement { groups_count, shards_count });
    };
    Err(StartError::Settings(problem))
}

fn drives_count(config: &NodeConfig) -> u16 {
    config.drives.len().try_into().unwrap_or(u16::MAX)
}

/// The default for a single server. With a tier, each active group costs about three bucket requests a minute.
const GROUPS_PER_SHARD: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn config(shards: Option<u16>, groups: Option<u32>) -> NodeConfig {
        NodeConfig { shards, groups, shards_default: 4, ..NodeConfig::new("data".into()) }
    }

    fn counts(placement: Result<Placement, StartError>) -> (u32, u16) {
        placement.map(|placement| (placement.groups_count, placement.shards_count)).unwrap()
    }

    #[test]
    fn the_setting_precedes_the_defaults_and_limits_the_default_shards() {
        assert_eq!(counts(choose(&config(None, None))), (32, 4));
        assert_eq!(counts(choose(&config(Some(1), None))), (8, 1));
        assert_eq!(counts(choose(&NodeConfig { groups_default: Some(120), ..config(None, None) })), (120, 4));
        assert_eq!(counts(choose(&NodeConfig { groups_default: Some(120), ..config(None, Some(3)) })), (3, 3));
        assert_eq!(counts(choose(&config(Some(8), Some(4096)))), (4096, 8));
    }

    #[test]
    fn a_joining_node_keeps_its_shards_whatever_the_number_of_groups() {
        let mut joining = config(None, None);
        joining.membership.initial_members = vec![model::NodeId(7)];
        assert_eq!(counts(adopt(&joining, 1, 4096)), (4096, 1));
        assert_eq!(counts(adopt(&joining, 16, 8)), (8, 16));
    }

    #[test]
    fn an_impossible_placement_is_rejected_with_its_remedy() {
        for (placement, expected) in [
            (choose(&config(Some(9), Some(4097))), "must be from 1 to 4096"),
            (choose(&config(Some(4), Some(3))), "with --shards 3 or fewer"),
            (choose(&config(None, Some(2049))), "with --shards 5 or more"),
            (adopt(&config(None, None), 1, 513), "with --shards 2 or more"),
            (adopt(&config(None, Some(60)), 4, 30), "--raft-groups is 60, but the cluster has 30 Raft groups"),
        ] {
            let error = placement.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
