//! Gets the outcome of an identified request.

pub(crate) mod adapters;
pub(crate) mod answer;
