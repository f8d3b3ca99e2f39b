//! Plain search and its routes, on real nodes.
