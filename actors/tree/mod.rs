//! Renders a node's supervision tree as text.

mod render;

pub use render::{TreeDetail, render};
