//! The calls that create, configure and describe a stream.

use std::sync::Arc;

use model::StreamInfo;
use model::config::{ResolvedStreamConfig, StreamConfig, StreamReconfiguration};
use model::omitted_limits::OmittedLimits;

use super::Call;
use crate::event::{Op, Provision, Reply, StreamLayout, StreamSpec, Target};

/// Creates a stream.
#[derive(Debug, Clone)]
pub struct CreateStream {
    /// The stream.
    pub target: Target,
    /// The stream's configuration.
    pub spec: StreamSpec,
    /// Idempotency key: a hash of the request token and the request body.
    pub request_key: Option<u64>,
}

impl Call for CreateStream {
    type Output = (StreamInfo, Provision);

    fn into_op(self) -> Op {
        let Self { target, spec, request_key } = self;
        Op::CreateStream { target, spec, request_key }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Stream(stream, provision) = reply { Ok((stream, provision)) } else { Err(reply.into()) }
    }
}

/// Creates a stream, or replaces its configuration.
#[derive(Debug, Clone)]
pub struct EnsureStream {
    /// The stream.
    pub target: Target,
    /// The stream's configuration.
    pub spec: StreamSpec,
    /// The limits of `spec` that the client has not named.
    pub omitted: OmittedLimits,
}

impl Call for EnsureStream {
    type Output = (StreamInfo, Provision);

    fn into_op(self) -> Op {
        let Self { target, spec, omitted } = self;
        Op::EnsureStream { target, spec, omitted }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Stream(stream, provision) = reply { Ok((stream, provision)) } else { Err(reply.into()) }
    }
}

/// Changes a stream's configuration, and returns the new one.
#[derive(Debug, Clone)]
pub struct ReconfigureStream {
    /// The stream.
    pub target: Target,
    /// The fields to change.
    pub change: Box<StreamReconfiguration>,
    /// The basin's current defaults, which apply to cleared fields.
    pub defaults: StreamConfig,
}

impl Call for ReconfigureStream {
    type Output = Arc<ResolvedStreamConfig>;

    fn into_op(self) -> Op {
        let Self { target, change, defaults } = self;
        Op::ReconfigureStream { target, change, defaults }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::StreamConfig(config) = reply { Ok(config) } else { Err(reply.into()) }
    }
}

/// Returns a stream's configuration.
#[derive(Debug, Clone)]
pub struct GetStreamConfig {
    /// The stream.
    pub target: Target,
}

impl Call for GetStreamConfig {
    type Output = Arc<ResolvedStreamConfig>;

    fn into_op(self) -> Op {
        let Self { target } = self;
        Op::GetStreamConfig { target }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::StreamConfig(config) = reply { Ok(config) } else { Err(reply.into()) }
    }
}

/// Returns a stream's state, replicas and stored ranges.
#[derive(Debug, Clone)]
pub struct DescribeStream {
    /// The stream.
    pub target: Target,
}

impl Call for DescribeStream {
    type Output = Box<StreamLayout>;

    fn into_op(self) -> Op {
        let Self { target } = self;
        Op::DescribeStream { target }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Layout(layout) = reply { Ok(layout) } else { Err(reply.into()) }
    }
}
