//! Reads and writes the subscriptions and assignments of members of protocol type `consumer`.
//!
//! Every version of both starts with a 16-bit version, an array of topics, and user data. In an assignment, each topic
//! has an array of partitions. From version 1, a subscription continues with the owned partitions. The rest is ignored.

use bytes::{BufMut as _, Bytes};

/// The protocol type of consumers. The metadata of all other types is opaque.
pub const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

/// Calls `visit` with each assigned topic and partition. Returns the user data, or `None` if the assignment is
/// malformed.
pub fn visit_assignment(assignment: &[u8], visit: impl FnMut(&str, u32)) -> Option<&[u8]> {
    let mut rest = assignment.get(2..)?;
    take_partitions(&mut rest, visit)?;
    take_user_data(&mut rest)
}

/// Encodes topics and their partitions as an assignment of version 0, which every client reads.
///
/// # Panics
///
/// If a name or an array is too long for the format.
#[must_use]
pub fn encode_assignment(topics: &[(&str, Vec<u32>)]) -> Bytes {
    let count = |count: usize| u32::try_from(count).expect("a group has a bounded number of partitions");
    let mut bytes = vec![0, 0];
    bytes.put_u32(count(topics.len()));
    for (name, indexes) in topics {
        bytes.put_u16(name.len().try_into().expect("a topic name is short"));
        bytes.put_slice(name.as_bytes());
        bytes.put_u32(count(indexes.len()));
        indexes.iter().for_each(|index| bytes.put_u32(*index));
    }
    bytes.put_i32(-1);
    bytes.into()
}

/// Calls `visit` with each subscribed topic. Returns the bytes after them, or `None` if the metadata is malformed.
pub(super) fn visit_topics(metadata: &[u8], mut visit: impl FnMut(&str)) -> Option<&[u8]> {
    let mut rest = metadata.get(2..)?;
    for _ in 0..take_u32(&mut rest)? {
        visit(take_name(&mut rest)?);
    }
    Some(rest)
}

/// Calls `visit` with each partition that a subscription reports as owned. Returns `None` if the metadata is malformed.
pub(super) fn visit_owned(metadata: &[u8], visit: impl FnMut(&str, u32)) -> Option<()> {
    let mut rest = visit_topics(metadata, |_| {})?;
    if metadata.starts_with(&[0, 0]) {
        return Some(());
    }
    take_user_data(&mut rest)?;
    take_partitions(&mut rest, visit)
}

/// Returns the number of partitions that fit in `bytes` of subscriptions or assignments, as a measure of reading them.
pub(super) const fn items_count_max(bytes: usize) -> usize {
    bytes / size_of::<u32>()
}

fn take_partitions(rest: &mut &[u8], mut visit: impl FnMut(&str, u32)) -> Option<()> {
    for _ in 0..take_u32(rest)? {
        let topic = take_name(rest)?;
        for _ in 0..take_u32(rest)? {
            visit(topic, take_u32(rest)?);
        }
    }
    Some(())
}

/// Takes bytes with a 32-bit length. A negative length stands for none.
fn take_user_data<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, tail) = rest.split_first_chunk()?;
    let (data, tail) = tail.split_at_checked(usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0))?;
    *rest = tail;
    Some(data)
}

/// Takes a 32-bit integer that must not be negative.
fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    let (number, tail) = rest.split_first_chunk()?;
    *rest = tail;
    u32::try_from(i32::from_be_bytes(*number)).ok()
}

fn take_name<'a>(rest: &mut &'a [u8]) -> Option<&'a str> {
    let (length, tail) = rest.split_first_chunk()?;
    let (name, tail) = tail.split_at_checked(usize::try_from(i16::from_be_bytes(*length)).ok()?)?;
    *rest = tail;
    str::from_utf8(name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignment_is_read_up_to_its_end_or_its_first_error() {
        let assignment = &encode_assignment(&[("t", vec![7, 9])])[..];
        let read = |bytes| {
            let mut partitions = Vec::new();
            (visit_assignment(bytes, |topic, index| partitions.push(format!("{topic}/{index}"))), partitions.join(" "))
        };
        assert_eq!(read(assignment), (Some(&[][..]), "t/7 t/9".to_owned()));
        assert_eq!(read(&assignment[..assignment.len() - 5]), (None, "t/7".to_owned()));
    }
}
