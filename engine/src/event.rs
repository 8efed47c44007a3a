//! The interface of a shard: its inputs and outputs.
//!
//! Drivers deliver [`Event`]s and execute [`Effect`]s. Workers send [`Op`]s and receive [`Reply`]s. All of these are
//! plain data, so the simulator can replace any driver.

mod reply;
mod request;
mod seam;

pub use model::{BasinChange, BasinInfo, LeaseInfo, StreamInfo, TokenChange};

pub use self::reply::{AppendTimes, Appended, Provision, ReadBatch, ReadReply, Reply};
pub use self::request::{
    Append, ClassAsk, Follow, LastAdministrator, LeadOrder, LeaseRequest, Op, Origin, Read, ReadLimits, ReadStart,
    ReplyTo, Request, SessionId, StorageOf, StreamSpec, Target,
};
pub use self::seam::{CheckpointPart, Effect, Effects, Event, GroupMessage, LogReadId, Mail, Now, ReadFailure};
pub use crate::format::health::{Condition, Conditions, HealthReport};
pub use crate::format::peer::PeerMessage;
pub use crate::log::space::PrepareFailure;
pub use crate::log::tables::{MergeJob, TableDone, TableJob};
pub use crate::log::tier::{
    BucketAccess, CatalogPart, Cut, Listing, Looked, Merge, Note, Piece, Proved, Stored, TierDone, TierJob,
    WriteThrough,
};
