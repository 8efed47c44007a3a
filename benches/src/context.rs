//! The inputs of one repetition of a scenario.

use std::sync::Arc;

use crate::progress::RunProgress;
use crate::recorder::StopSignal;
use crate::settings::{Endpoint, Settings};

/// The settings and shared state of one repetition.
#[derive(Debug, Clone)]
pub(crate) struct Context<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) endpoint: Endpoint,
    /// A basin that only this scenario uses. For a Kafka scenario, it is a topic.
    pub(crate) basin: String,
    /// Index of the repetition, starting at 0.
    pub(crate) repetition: u32,
    pub(crate) stop: StopSignal,
    pub(crate) progress: Arc<RunProgress>,
}
