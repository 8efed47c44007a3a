//! Value types of the Kafka API that do not depend on its wire format.

mod batch;
mod error_code;
mod topic;
mod transaction;

pub use batch::{BatchHeader, Compression, InvalidHeader, KafkaBatch, ProducerSequence};
pub use error_code::ErrorCode;
pub use topic::{TopicId, TopicName};
pub use transaction::{Marker, ProducerEpoch, TransactionOutcome};
