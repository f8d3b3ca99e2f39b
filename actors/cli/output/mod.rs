//! Writes results to a terminal or a pipe.

pub(crate) mod confirmation;
pub(crate) mod escape;
pub(crate) mod pager;
pub(crate) mod screen;
pub(crate) mod table;
pub(crate) mod width;
