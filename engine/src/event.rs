//! What a shard is told and what it asks for: the one seam of the engine.
//!
//! Drivers speak [`Event`] and carry out [`Effect`]; fronts speak [`Op`] and hear [`Reply`]. Nothing here waits, and every
//! value is plain, so that a simulator can stand in for any driver.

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
