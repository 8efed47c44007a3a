//! An index of the descriptors of `millrace.v1`, by fully qualified name, such as `.millrace.v1.StreamConfig`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

use super::DESCRIPTORS;

/// A value of an enum.
#[derive(Debug)]
pub(super) struct EnumValue {
    /// The number on the wire.
    pub(super) number: u64,
    /// The name in JSON: `client-prefer` for `TIMESTAMPING_MODE_CLIENT_PREFER`.
    pub(super) name: String,
}

/// Returns the descriptor of a message. Panics if the package has no such message.
pub(super) fn message(name: &str) -> &'static DescriptorProto {
    &INDEX.messages[name]
}

/// Returns the values of an enum. Panics if the package has no such enum at its top level.
pub(super) fn enum_values(name: &str) -> &'static [EnumValue] {
    &INDEX.enums[name]
}

#[derive(Default)]
struct Index {
    messages: BTreeMap<String, DescriptorProto>,
    enums: BTreeMap<String, Vec<EnumValue>>,
}

static INDEX: LazyLock<Index> = LazyLock::new(|| {
    let mut index = Index::default();
    for file in FileDescriptorSet::decode(DESCRIPTORS).expect("the generator wrote valid descriptors").file {
        let scope = format!(".{}", file.package());
        index.enums.extend(file.enum_type.iter().map(|kind| (format!("{scope}.{}", kind.name()), values_of(kind))));
        index_messages(&scope, file.message_type, &mut index.messages);
    }
    index
});

fn index_messages(scope: &str, descriptors: Vec<DescriptorProto>, messages: &mut BTreeMap<String, DescriptorProto>) {
    for mut descriptor in descriptors {
        let name = format!("{scope}.{}", descriptor.name());
        index_messages(&name, std::mem::take(&mut descriptor.nested_type), messages);
        messages.insert(name, descriptor);
    }
}

/// The name of each value starts with one word for each capital in the name of the enum.
fn values_of(descriptor: &EnumDescriptorProto) -> Vec<EnumValue> {
    let prefix_words = descriptor.name().bytes().filter(u8::is_ascii_uppercase).count();
    let values = descriptor.value.iter().map(|value| EnumValue {
        number: value.number().cast_unsigned().into(),
        name: value.name().split('_').skip(prefix_words).collect::<Vec<_>>().join("-").to_lowercase(),
    });
    values.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_message_contains_itself() {
        fn check_depth(descriptor: &DescriptorProto, depth: usize) {
            assert!(depth < 16, "{} is recursive", descriptor.name());
            for nested in descriptor.field.iter().filter_map(|field| INDEX.messages.get(field.type_name())) {
                check_depth(nested, depth + 1);
            }
        }
        for descriptor in INDEX.messages.values() {
            check_depth(descriptor, 0);
        }
    }
}
