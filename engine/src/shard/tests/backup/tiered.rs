//! Tests of backups of tiered records, and of a restore into a tier.

use tiering::parse_chunk_name;

use super::*;
use crate::shard::backup::{TierCopyIo, copy_to_tier};
use crate::shard::tests::tier;

impl TierCopyIo for Destination<'_> {
    fn read(&mut self, name: &str) -> io::Result<Bytes> {
        RestoreIo::read(self, name)
    }

    fn write(&mut self, name: &str, object: Bytes) -> io::Result<()> {
        let (folder, file) = name.trim_start_matches("catalog/").split_once('/').unwrap();
        let group = GroupId(u32::from_str_radix(folder, 16).unwrap());
        match parse_chunk_name(file) {
            Some(id) => self.1.tier.put(group, id, object),
            None => drop(self.1.catalogs.insert(group, object.into())),
        }
        Ok(())
    }
}

#[test]
#[ignore = "slow"]
fn records_that_only_the_tier_has_are_restored_into_another_tier() {
    let mut rig = tier::rig();
    tier::fill(&mut rig, 80);
    assert!(rig.shard.stats().tier_only_bytes > 0);
    trim(&mut rig, "bulk", 3);
    let stored = back_up_idle(&mut rig);
    let mut destination = Destination(&stored, MemoryDisk::default());
    copy_to_tier(&stored.backup.groups, stored.backup.segment_bytes, stored.backup.feature_level, &mut destination)
        .unwrap();
    let mut restored = Rig::recover_with(tier::tiered(), tier::restored(&destination.1, 0).0).unwrap().0;
    for (name, from) in [("bulk", 3), ("s", 0)] {
        assert_eq!(row_bytes(&restored, name), row_bytes(&rig, name), "{name}");
        assert!(restored.read_all(name, from) == rig.read_all(name, from), "{name}");
    }
    assert_eq!(appended(restored.append("s", &[b"more"])).start.seq_num, 80);
}
