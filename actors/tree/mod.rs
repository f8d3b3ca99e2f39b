//! Renders a node's supervision tree as text.

mod draw;

pub use draw::{Detail, draw};
