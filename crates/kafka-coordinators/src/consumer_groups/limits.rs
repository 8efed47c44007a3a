//! The fixed bounds of the group coordinator. `GroupConfig` has the adjustable ones.

use registry::store::WRITE_BYTES_MAX;

/// The maximum length of a group ID in bytes. A longer one gets `INVALID_GROUP_ID`.
pub const GROUP_ID_BYTES_MAX: usize = 512;

/// The maximum length of an instance ID, a protocol type or a protocol name in bytes. A longer one gets
/// `INVALID_REQUEST`. Client IDs and hosts are truncated to this length.
pub const NAME_BYTES_MAX: usize = 255;

/// The maximum number of protocols of one member. More get `INVALID_REQUEST`.
pub const PROTOCOLS_MAX: usize = 16;

/// The maximum number of members of a group. Further members get `GROUP_MAX_SIZE_REACHED`.
pub const MEMBERS_MAX: usize = 2_048;

/// The maximum number of member IDs that a group has issued and that are not in use yet. Further clients get
/// `COORDINATOR_NOT_AVAILABLE`, and retry.
pub const PENDING_MEMBERS_MAX: usize = MEMBERS_MAX;

/// The maximum memory of one group in bytes, which is mostly the metadata of all protocols of all members. A member
/// that would exceed it gets `GROUP_MAX_SIZE_REACHED`.
pub const GROUP_BYTES_MAX: usize = 8 << 20;

/// The maximum size of a group's member rows in bytes. They hold the assignments, and the metadata of the selected
/// protocol. A larger assignment fails with `UNKNOWN_SERVER_ERROR`, as one above the record size limit does in Kafka.
pub const MEMBER_ROWS_BYTES_MAX: usize = WRITE_BYTES_MAX / 8 * 7;

/// The maximum number of groups with members in one coordinator. A client that has used up its share gets
/// `COORDINATOR_NOT_AVAILABLE`, and retries.
pub const ACTIVE_GROUPS_MAX: usize = 4_096;

/// The maximum session timeout in milliseconds. A longer one gets `INVALID_SESSION_TIMEOUT`.
pub const SESSION_TIMEOUT_MS_MAX: u32 = 30 * 60 * 1_000;

/// The maximum size of the metadata of a committed offset in bytes. More gets `OFFSET_METADATA_TOO_LARGE`.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4_096;

/// The maximum number of partitions for which one transaction commits offsets of one group. Further ones get
/// `INVALID_COMMIT_OFFSET_SIZE`, as do those with which the offsets would not fit in one write.
pub const TRANSACTION_OFFSETS_MAX: usize = 4_000;

/// The maximum number of open transactions with an offset for the same group and partition. A further one gets
/// `COORDINATOR_LOAD_IN_PROGRESS`, and retries.
pub const PARTITION_TRANSACTIONS_MAX: usize = 16;

/// The maximum number of partitions in a request, and of items in a page of a response. The caller splits larger
/// requests.
pub const PAGE_ITEMS_MAX: usize = 1_024;

/// The maximum length of a member ID in bytes, which is that of the IDs that a classic group issues. A longer one gets
/// `INVALID_REQUEST`.
pub const MEMBER_ID_BYTES_MAX: usize = NAME_BYTES_MAX + 37;

/// The maximum number of partitions in all topics of a group of the `consumer` protocol. It bounds the work of an
/// assignor. A heartbeat that would exceed it gets `GROUP_MAX_SIZE_REACHED`.
pub const GROUP_PARTITIONS_MAX: usize = 32_768;

/// The maximum number of pairs of a member and a topic in such a group, with the same effect.
pub const GROUP_SUBSCRIPTIONS_MAX: usize = 131_072;

/// The maximum memory for the subscription and the other settings of one member of such a group in bytes, with the same
/// effect. Together with the partitions, it keeps the member's row below half of a write.
pub const MEMBER_SETTINGS_BYTES_MAX: usize = WRITE_BYTES_MAX / 4;

/// The maximum size of the member rows of a classic group that is converted, in bytes. The other half of the write is
/// for the new member. The join to a larger group gets `GROUP_ID_NOT_FOUND`.
pub const MIGRATION_BYTES_MAX: usize = WRITE_BYTES_MAX / 2;

/// The maximum number of partitions that the members of such a group hold in addition to the number that its topics
/// have. The topic metadata may lag behind theirs, so a join to a group with more gets `COORDINATOR_LOAD_IN_PROGRESS`.
pub const MIGRATION_EXTRA_PARTITIONS_MAX: usize = 1_024;

/// The maximum length of a regular expression in bytes. A longer one gets `INVALID_REGULAR_EXPRESSION`.
pub const REGEX_BYTES_MAX: usize = 8_192;

/// The maximum size of a compiled regular expression in bytes, with the same effect. It bounds the time of one match.
pub const REGEX_PROGRAM_BYTES_MAX: usize = 256 << 10;

/// Truncates a client ID or a host to [`NAME_BYTES_MAX`].
pub(super) fn truncate_name(text: &str) -> &str {
    &text[..text.floor_char_boundary(NAME_BYTES_MAX)]
}
