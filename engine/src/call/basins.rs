//! The calls that create and configure a basin. They go to the metadata group.

use model::config::{BasinConfig, BasinReconfiguration};
use model::{BasinInfo, BasinName, Holder};

use super::Call;
use crate::event::{Op, Provision, Reply};

/// Creates a basin.
#[derive(Debug, Clone)]
pub struct CreateBasin {
    /// The basin's name.
    pub basin: BasinName,
    /// The basin's configuration.
    pub config: BasinConfig,
    /// Idempotency key: a hash of the request token and the request body.
    pub request_key: Option<u64>,
    /// The holder towards whose share a new basin counts.
    pub holder: Holder,
}

impl Call for CreateBasin {
    type Output = (BasinInfo, Provision);

    fn into_op(self) -> Op {
        let Self { basin, config, request_key, holder } = self;
        Op::CreateBasin { basin, config, request_key, holder }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Basin(basin, provision) = reply { Ok((basin, provision)) } else { Err(reply.into()) }
    }
}

/// Creates a basin, or replaces its configuration.
#[derive(Debug, Clone)]
pub struct EnsureBasin {
    /// The basin's name.
    pub basin: BasinName,
    /// The basin's configuration.
    pub config: BasinConfig,
    /// The holder towards whose share a new basin counts.
    pub holder: Holder,
}

impl Call for EnsureBasin {
    type Output = (BasinInfo, Provision);

    fn into_op(self) -> Op {
        let Self { basin, config, holder } = self;
        Op::EnsureBasin { basin, config, holder }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Basin(basin, provision) = reply { Ok((basin, provision)) } else { Err(reply.into()) }
    }
}

/// Changes a basin's configuration.
#[derive(Debug, Clone)]
pub struct ReconfigureBasin {
    /// The basin's name.
    pub basin: BasinName,
    /// The fields to change.
    pub change: BasinReconfiguration,
}

impl Call for ReconfigureBasin {
    type Output = BasinInfo;

    fn into_op(self) -> Op {
        let Self { basin, change } = self;
        Op::ReconfigureBasin { basin, change }
    }

    fn from_reply(reply: Reply) -> Result<Self::Output, Box<Reply>> {
        if let Reply::Basin(basin, _) = reply { Ok(basin) } else { Err(reply.into()) }
    }
}
